"""ResNet-20 for small images (K. He et al., 2016), in plain PyTorch; see docs/gpu.md.

sbatch --gres=gpu:4 jobscripts/job.sbatch hpcdist train --model jobscripts/torch_resnet20.py:model --data fashion.h5
"""

from torch import nn


def convolution(inputs, outputs, size, stride=1):
    """Return a convolution and its BatchNorm."""
    return nn.Sequential(nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False), nn.BatchNorm2d(outputs))


class Block(nn.Module):
    """A residual block, whose branch starts at zero (P. Goyal et al., 2017)."""

    def __init__(self, inputs, outputs):
        super().__init__()
        stride = outputs // inputs
        self.branch = nn.Sequential(
            convolution(inputs, outputs, 3, stride), nn.ReLU(), convolution(outputs, outputs, 3)
        )
        self.shortcut = nn.Identity() if stride == 1 else convolution(inputs, outputs, 1, stride)
        nn.init.zeros_(self.branch[-1][-1].weight)

    def forward(self, x):
        """Add the branch to the shortcut."""
        return (self.branch(x) + self.shortcut(x)).relu()


def model(sample_shape, classes):
    """Return the network for gray images of `sample_shape`."""
    widths = [16] * 4 + [32] * 3 + [64] * 3
    return nn.Sequential(
        nn.Flatten(),
        nn.Unflatten(1, (1, *sample_shape[:2])),
        convolution(1, 16, 3),
        nn.ReLU(),
        *map(Block, widths, widths[1:]),
        nn.AdaptiveAvgPool2d(1),
        nn.Flatten(),
        nn.Linear(64, classes),
    )
