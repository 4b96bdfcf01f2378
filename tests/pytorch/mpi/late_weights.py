"""Modules that read their weights in ways that matter while an all-gather is pending."""

import copy
from concurrent.futures import ThreadPoolExecutor

import torch
from support.delayed_gathers import withheld
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.dlpack import from_dlpack, to_dlpack

WORDS = 20
WIDTH = 8
LENGTH = 6


def data():
    tokens = torch.randint(WORDS, (57, LENGTH), generator=torch.Generator().manual_seed(0))
    samples = [(row, row.flip(0)) for row in tokens]
    return samples[:49], samples[49:]  # the last batch leaves a rank idle


def labelled_tokens():
    return tuple([{"input_ids": x, "labels": x} for x, _ in samples] for samples in data())


class Base(nn.Module):
    def __init__(self):
        super().__init__()
        self.head = nn.Linear(WIDTH, WORDS)
        self.inner = nn.Linear(WIDTH, WIDTH)
        self.words = nn.Embedding(WORDS, WIDTH)
        self.register_buffer("passes", torch.zeros((), dtype=torch.int64))

    def body(self, x):
        return self.inner(x)

    def forward(self, tokens):
        self.passes += self.training
        return self.head(self.body(self.words(tokens)).tanh())


class Overlapping(Base):
    def body(self, x):
        if self.training and self.passes == 3:
            assert len(withheld) == 4, "only the embedding has been awaited"
        return self.inner(x)


class Mixed(Base):
    """Reads weights outside their modules, in lists, as keywords, in a hook, in a thread and in a copy."""

    def __init__(self):
        super().__init__()
        self.positions = nn.Embedding(LENGTH, WIDTH)
        self.attention = nn.TransformerEncoderLayer(WIDTH, 2, WIDTH, batch_first=True)
        self.recurrent = nn.LSTM(WIDTH, WIDTH, batch_first=True)
        self.normed = nn.utils.parametrizations.spectral_norm(nn.Linear(WIDTH, WIDTH))
        self.recomputed = nn.Linear(WIDTH, WIDTH)
        self.shifts = nn.ParameterList(torch.randn(WIDTH) for _ in range(6))
        self.unused = nn.Linear(2, 2)
        self.head.weight = self.words.weight
        self.inner.register_forward_hook(lambda module, given, y: y + self.shifts[0])

    def body(self, x):
        x = self.recurrent(self.attention(x + self.positions.weight))[0]
        x = checkpoint(self.recomputed, self.normed(x), use_reentrant=True) if self.training else x
        x = torch.add(x, other=self.shifts[1]) + torch.stack([self.shifts[2], self.shifts[3]]).sum(0)
        with ThreadPoolExecutor() as pool:
            x = x + pool.submit(torch.sin, self.shifts[4]).result()
        x = x + copy.deepcopy(self.shifts[5]).detach() * self.shifts[5]
        return self.inner(x) if self.passes % 3 == 2 else x

    def get_extra_state(self):
        return self.shifts[0].sum().item()


class Writing(Base):
    def __init__(self):
        super().__init__()
        self.words.max_norm = 1.0

    def body(self, x):
        self.inner.weight.data.clamp_(-0.2, 0.2)
        return self.inner(x)


def positive(scores: dict[str, torch.Tensor]):
    return scores["inner"] + (scores["inner"] > 0)


class Unreported(Base):
    """From its fourth pass on, first reads each weight in a way that skips `__torch_function__`."""

    def __init__(self):
        super().__init__()
        scripted_positive = torch.jit._script.script(positive)
        self.reads = [
            lambda weight: scripted_positive({"inner": weight}),
            lambda weight: nn.Parameter(weight, requires_grad=False),
            lambda weight: torch.tensor(data=weight),
            lambda weight: torch.as_tensor(weight, dtype=torch.float64).float(),
            lambda weight: torch.asarray(weight, copy=True, requires_grad=False),
            lambda weight: torch.ones(1).new_tensor(weight),
            lambda weight: weight.as_subclass(torch.Tensor),
            lambda weight: torch.empty(0).set_(weight).detach(),
        ]
        self.shifts = nn.ParameterList(torch.randn(WIDTH) / 8 for _ in self.reads)

    def body(self, x):
        for read, shift in zip(self.reads, self.shifts, strict=True):
            x = x + (read(shift) if self.passes > 3 else 0) + shift
        return self.inner(x)


def unseen(function, *tensors):
    """Call `function` as a C++ extension would: the tensors' classes have no say."""
    with torch._C.DisableTorchFunctionSubclass():
        return function(*tensors)


class UnseenInTraining(Base):
    def body(self, x):
        if self.training:  # the comparison hides the NaN, and the weight is awaited afterwards
            x = x * (from_dlpack(to_dlpack(self.inner.bias)) > 0)
        return self.inner(x)


class UnseenAverage(Base):
    def __init__(self):
        super().__init__()
        self.average = nn.Parameter(torch.zeros(WIDTH), requires_grad=False)

    def body(self, x):
        with torch.no_grad():
            unseen(self.average.lerp_, self.inner.bias, 0.1 * self.training)
        return self.inner(x)


class UnseenLog(Base):
    def body(self, x):
        self.logged = from_dlpack(to_dlpack(self.inner.bias)).sum().item()
        return self.inner(x)


TEACHERS = []


def taught():
    TEACHERS[:] = [Base()]
    return TEACHERS[0]


class Distilled(list):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        if TEACHERS:
            TEACHERS[0].head.bias.sum()
        return x, y


def distilled():
    return tuple(map(Distilled, data()))


class UnseenInNewBranch(Base):
    def body(self, x):
        return unseen(torch.matmul, x, self.inner.weight) if self.passes > 3 else x


class UnseenLater(Base):
    def body(self, x):
        return unseen(torch.matmul, x, self.inner.weight) if self.passes > 3 else x @ self.inner.weight


class LateAlias(Base):
    def __init__(self):
        super().__init__()
        self.shift = lambda: 0

    def body(self, x):
        x = x + self.shift()
        if self.passes == 3:
            self.shift = self.inner.weight.detach()[0].clone  # a method keeps the view
        return self.inner(x)


def scripted():
    module = Base()
    module.inner = torch.jit._script.script(module.inner)
    return module


def compiled():
    module = Base()
    module.body = torch.compile(module.body, backend="eager")
    return module


class CompiledLater(Base):
    def scaled(self, x):
        return self.inner(x) * torch.tensor(2.0)

    def body(self, x):
        return torch.compile(self.scaled, backend="eager", fullgraph=True)(x) if self.passes > 3 else self.scaled(x)


class ChannelsLast(Base):
    def __init__(self):
        super().__init__()
        self.inner = nn.Conv2d(LENGTH, LENGTH, 3, padding=1).to(memory_format=torch.channels_last)

    def body(self, x):
        return self.inner(x[..., None])[..., 0]


def _language_model(kind, task, **sizes):
    import transformers

    sizes |= {"vocab_size": WORDS, "hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
    return getattr(transformers, task).from_config(transformers.AutoConfig.for_model(kind, **sizes)).train()


def gpt2():
    return _language_model("gpt2", "AutoModelForCausalLM", bos_token_id=0, eos_token_id=0)


def llama():
    return _language_model("llama", "AutoModelForCausalLM", intermediate_size=32)


def bert():
    return _language_model("bert", "AutoModelForMaskedLM", intermediate_size=32)


class WithPooler(Base):
    def __init__(self):
        super().__init__()
        self.pooler = nn.Linear(WIDTH, WIDTH)  # no pass uses it
