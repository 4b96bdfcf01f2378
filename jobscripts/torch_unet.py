"""A U-Net (O. Ronneberger et al., 2015) that maps fields to fields, for `hpcdist train`; see docs/models-and-data.md.

python jobscripts/torch_unet.py fields.h5

That command writes an example data set: sources, and their solutions of Poisson's equation on a periodic square.
"""

import sys

import h5py
import numpy as np
import torch
from torch import Tensor, nn

WIDTHS = (8, 16, 32)  # channels per level; each further level halves the grid
OUTPUTS = 1  # channels of the target


def convolutions(inputs: int, outputs: int) -> nn.Module:
    """Return two convolutions. Unlike BatchNorm, GroupNorm gives the same result on any number of ranks."""
    return nn.Sequential(
        nn.Conv2d(inputs, outputs, 3, padding=1),
        nn.GroupNorm(2, outputs),
        nn.GELU(),
        nn.Conv2d(outputs, outputs, 3, padding=1),
        nn.GELU(),
    )


class Level(nn.Module):
    """One resolution of the U-Net, which contains the coarser ones."""

    def __init__(self, inputs: int, width: int, *coarser: int) -> None:
        super().__init__()
        self.encoder = convolutions(inputs, width)
        self.down = nn.AvgPool2d(2)
        self.inner = Level(width, *coarser) if len(coarser) > 1 else convolutions(width, coarser[0])
        self.up = nn.ConvTranspose2d(coarser[0], width, 2, stride=2)
        self.decoder = convolutions(2 * width, width)

    def forward(self, x: Tensor) -> Tensor:
        """Join the result of the coarser levels with the skip connection."""
        skip = self.encoder(x)
        coarse = self.up(self.inner(self.down(skip)))
        return self.decoder(torch.cat([skip, coarse], dim=1))


def model(sample_shape: tuple[int, ...]) -> nn.Module:
    """Return the network for fields of shape [channels, height, width]."""
    return nn.Sequential(Level(sample_shape[0], *WIDTHS), nn.Conv2d(WIDTHS[0], OUTPUTS, 1))


def write_fields(path: str, train: int = 960, test: int = 96, points: int = 32) -> None:
    """Write smooth random sources as x and their potentials as y, both of shape [samples, 1, points, points]."""
    rng = np.random.default_rng(0)
    wavenumbers = np.fft.fftfreq(points, 1 / points)
    squares = wavenumbers[:, None] ** 2 + wavenumbers**2
    squares[0, 0] = np.inf  # a periodic source has the mean 0
    with h5py.File(path, "w") as file:
        for split, count in (("train", train), ("test", test)):
            noise = rng.standard_normal((count, 1, points, points))
            spectrum = np.fft.fft2(noise) * np.exp(-squares / 8) * points / 3
            file[f"{split}/x"] = np.fft.ifft2(spectrum).real.astype(np.float32)
            file[f"{split}/y"] = np.fft.ifft2(spectrum / squares).real.astype(np.float32)


if __name__ == "__main__":
    write_fields(sys.argv[1])
