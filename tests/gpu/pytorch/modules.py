"""The user's code of the training tests."""

import torch
from step_counts import resnet50_shapes
from torch import nn
from torch.nn import functional

weighted = nn.CrossEntropyLoss(torch.linspace(0.5, 2, 4))


def images():
    x = torch.randn(70, 1, 6, 6)
    samples = [(each, int(each.flatten()[:4].argmax())) for each in x]
    return samples[:48], samples[48:]


def tokens():
    samples = [{"input_ids": torch.randint(1, 11, (int(length),))} for length in torch.randint(2, 7, (40,))]
    return samples[:32], samples[32:]


def cnn():
    layers = nn.Conv2d(1, 3, 3), nn.BatchNorm2d(3), nn.Tanh(), nn.Flatten(), nn.Linear(48, 32), nn.Tanh()
    return nn.Sequential(*layers, nn.Linear(32, 32).requires_grad_(False), nn.Linear(32, 4))


def wide():
    """Return a module with four layers of 1 MiB, of which two are frozen."""
    layers = (nn.Linear(512, 512).requires_grad_(number % 2 == 0) for number in range(4))
    return nn.Sequential(nn.Flatten(), nn.Linear(36, 512), *layers, nn.Linear(512, 4))


def wide_unfrozen():
    return wide().requires_grad_(True)


def wide_with_script():
    module = wide()
    module[2] = torch.jit._script.script(module[2])
    return module


def channels_last():
    module = nn.Sequential(
        nn.Conv2d(1, 3, 2), nn.Conv2d(3, 3, 2).requires_grad_(False), nn.Conv2d(3, 4, 4), nn.Flatten()
    )
    return module.to(memory_format=torch.channels_last)


def language():
    return nn.Sequential(nn.Embedding(11, 8, max_norm=1.0), nn.Tanh(), nn.Linear(8, 11))


def made_on_the_gpu():
    return nn.Sequential(nn.Flatten(), nn.Dropout(0.3), nn.Linear(36, 4, device="cuda"))


def leaving_another_stream():
    torch.cuda.set_stream(torch.cuda.Stream())
    return cnn()


def of_some_classes(output, y):
    return functional.cross_entropy(output, y.masked_fill(y > 0, -100))


class Centered(nn.Linear):
    """Has extra state on its own device, which does not exist at first, and on the CPU."""

    def __init__(self):
        super().__init__(36, 4)
        self.mean, self.passes = None, torch.zeros(1)

    def forward(self, x):
        x = x.flatten(1)
        if self.training:
            self.mean = x.mean(0) + (0 if self.mean is None else self.mean / 2)
            self.passes = self.passes + torch.ones(1)
        return super().forward(x if self.mean is None else x - self.mean)

    def get_extra_state(self):
        return {"mean": self.mean, "others": [self.passes]}

    def set_extra_state(self, state):
        self.mean, (self.passes,) = state["mean"], state["others"]


class SideStream(nn.Module):
    """Runs its first layer on a stream of its own, on which the backward pass is late."""

    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Linear(36, 8), nn.Linear(8, 4)
        self.stream = None

    def forward(self, x):
        if not (x.is_cuda and self.training):
            return self.second(self.first(x.flatten(1)))
        from torch_gpus import slow

        main, self.stream = torch.cuda.current_stream(), self.stream or torch.cuda.Stream()
        self.stream.wait_stream(main)
        with torch.cuda.stream(self.stream):
            hidden = self.first(x.flatten(1))
            hidden.register_hook(lambda _: slow(self.stream, 0.02))
        main.wait_stream(self.stream)
        return self.second(hidden)


class Alternating(nn.Module):
    """Uses one of its layers only in every other step."""

    def __init__(self):
        super().__init__()
        self.always, self.sometimes = nn.Linear(36, 4), nn.Linear(4, 4)
        self.register_buffer("steps", torch.zeros(()))

    def forward(self, x):
        self.steps += self.training
        y = self.always(x.flatten(1))
        return y if self.steps % 2 else self.sometimes(y)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(18, 5, batch_first=True)
        self.gru = nn.GRU(5, 4, batch_first=True)

    def forward(self, x):
        return self.gru(self.lstm(x.view(-1, 2, 18))[0])[0][:, -1]


class Aligned(nn.Linear):
    """Fails unless its tensors are aligned like those of PyTorch's allocator."""

    def __init__(self, inputs, outputs):
        super().__init__(inputs, outputs)
        self.scale = nn.Parameter(torch.ones(()))
        self.register_buffer("shift", torch.zeros(()))

    def forward(self, x):
        assert {tensor.data_ptr() % 512 for tensor in (*self.parameters(), self.shift)} == {0}
        return self.scale * super().forward(x.flatten(1)) + self.shift


def aligned():
    return nn.Sequential(Aligned(36, 3), Aligned(3, 4))


class ResNetTensors(nn.Linear):
    """Has the parameters and buffers of ResNet-50, but cheap passes."""

    def __init__(self, repeats=1):
        super().__init__(36, 4)
        shapes = resnet50_shapes(repeats)
        self.tensors = nn.ParameterList(map(torch.zeros, shapes))
        self.norms = nn.ModuleList(nn.BatchNorm2d(shape[0], affine=False) for shape in shapes if len(shape) == 4)

    def forward(self, x):
        return super().forward(x.flatten(1)) + torch.cat([tensor.flatten() for tensor in self.tensors]).sum()


def ten_resnets():
    return ResNetTensors(10)


def mislabelled():
    train = [(torch.randn(4), 7 if index == 20 else index % 2) for index in range(48)]
    return train, [(torch.randn(4), index % 2) for index in range(8)]


def two_classes():
    return nn.Linear(4, 2)
