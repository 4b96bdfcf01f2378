"""Block-wise linear quantization: one scale per block and one small integer per value.

The sources are D. Alistarh et al., "QSGD", NeurIPS 2017; W. Wen et al., "TernGrad", NeurIPS 2017; and T. Dettmers et
al., "8-bit Optimizers via Block-wise Quantization", ICLR 2022. The differences are model-labelled:

- qsgd, against the paper: there is no Elias code, and one scale per 512 values.
- terngrad, against the authors' code: there is one scale per 80 values, not per layer, and no clipping.
- blockwise8, against the paper: it quantizes messages, not optimizer state, to evenly spaced levels in blocks of 256.

Rounding every partial sum multiplies the error of qsgd and terngrad. Above two ranks, `auto` therefore runs them with
`direct`, which rounds only twice. The codec levels has one scale per 256 values; it and multihop claim no source.

Scales have few enough significant bits that their multiples are exact, and enough that the block's largest value maps
to the outermost level. Decoded values therefore encode to the same message again.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from hpcdist.codecs.codec import Codec, Floats, Message
from hpcdist.codecs.words import WORD, codes_for, compiled, digits_in, pack, rows_of, unpack
from hpcdist.kernels.digits import Digits
from hpcdist.kernels.float_mode import in_default_mode


class Levels(Codec):
    """Quantize values to `base` evenly spaced levels around 0, packed as digits of 64-bit words.

    A GPU gives the host's bits, except that stochastic rounding draws other random numbers there.

    Args:
        base: Number of levels, from 3 to 256. The value of largest magnitude in a block maps to the level `-(base //
            2)`; the scale carries its sign.
        block: Values per scale, rounded up to a whole number of words.
        random: Use unbiased stochastic rounding instead of error feedback. Requires an odd `base`.
    """

    def __init__(self, base: int, block: int, random: bool = False) -> None:
        if not 3 <= base <= 256 or block < 1:
            raise ValueError(f"expected 3 to 256 levels and a block size of at least 1, got {base} and {block}")
        if random and not base % 2:
            raise ValueError(f"stochastic rounding needs an odd number of levels, got {base}")
        self.base, self.most, self.feedback = base, base // 2, not random
        self.digits = digits_in(base)  # values per word
        self._words = math.ceil(block / self.digits)  # 64-bit words per block
        self.block = self._words * self.digits
        self.scale = np.dtype(np.uint16 if base <= 128 else np.uint32)  # storage type of a scale
        self._shift = 16 if base <= 128 else 8  # low float32 bits dropped from a scale
        self._random = np.random.default_rng(0) if random else None

    def begin(self, *seed: int) -> None:
        """Reseed the generator for stochastic rounding, if it is enabled."""
        if self._random:
            self._random = np.random.default_rng(seed)

    def nbytes(self, count: int) -> int:
        """Return the encoded size of `count` values in bytes, including scales and padding to whole blocks."""
        nbytes = -(-count // self.block) * (self._words * WORD + self.scale.itemsize)
        return -(-nbytes // WORD) * WORD

    def _parts(self, message: Message) -> tuple[NDArray[np.uint64], NDArray]:
        """Return views of the two sections of an encoded message: the packed quantized values and the block scales."""
        blocks = len(message) // (self._words * WORD + self.scale.itemsize)
        cut = blocks * self._words * WORD
        return message[:cut].view(np.uint64), message[cut : cut + blocks * self.scale.itemsize].view(self.scale)

    @in_default_mode
    def encode(self, values: Floats, message: Message) -> None:
        """Quantize `values` into `message`.

        A block that contains an infinity or NaN decodes entirely to NaN, so that all ranks can detect the overflow.
        """
        words, scales = self._parts(message)
        if not isinstance(values, np.ndarray):
            seed = self._random.bit_generator.random_raw() | 1 if self._random else 0
            Digits(values, words, self.base, self.digits).encode_levels(scales, self.block, self._shift, seed)
            return
        count, codes = len(values), codes_for(len(values), words, self.base)
        with np.errstate(all="ignore"):
            scales[...] = self._narrow(self._largest(values) / np.float32(-self.most))
            steps, drawn = self._wide(scales), self._drawn(count)
            chance = () if drawn is None else (drawn,)
            if not compiled("to_levels", values, self.block, steps, codes, self.base, *chance):
                codes[:count] = self._codes(values, steps, drawn)
        pack(codes, self.base, words)

    @in_default_mode
    def decode(self, message: Message, values: Floats) -> None:
        """Decode `message` into `values` by multiplying each level by its block's scale."""
        words, scales = self._parts(message)
        if not isinstance(values, np.ndarray):
            Digits(values, words, self.base, self.digits).decode_levels(scales, self.block, self._shift)
            return
        steps, codes = self._wide(scales), unpack(words, self.base)
        if not compiled("from_levels", values, self.block, steps, codes, self.base):
            rows = (codes.reshape(-1, self.block) - self.most) * steps + np.float32(0)  # adding 0 turns -0 into +0
            values[...] = rows.reshape(-1)[: len(values)]

    def _largest(self, values: Floats) -> Floats:
        """Return the value of largest magnitude in each block. NaN counts as largest, and -x wins a tie with x."""
        maxima = np.empty(-(-len(values) // self.block), np.float32)
        if compiled("largest", values, self.block, maxima):
            return maxima
        rows = rows_of(values, self.block).view(np.uint32)
        most = (rows << 1 | rows >> 31).max(axis=1)  # rotate the sign into the lowest bit
        return (most >> 1 | most << 31).view(np.float32)

    def _drawn(self, count: int) -> NDArray[np.uint16] | None:
        """Return `count` random uint16 values for stochastic rounding, or None if that is disabled."""
        return self._random.bit_generator.random_raw(-(-count // 4)).view(np.uint16)[:count] if self._random else None

    def _codes(self, values: Floats, steps: Floats, drawn: NDArray[np.uint16] | None) -> Floats:
        """Quantize each value to an index from 0 to `base - 1`, given each block's step size in `steps`.

        `drawn` holds random bits for stochastic rounding, or is None to round to nearest.
        """
        exact = (rows_of(values, self.block) / np.where(steps != 0, steps, np.inf)).reshape(-1)[: len(values)]
        near = np.rint(exact)
        if drawn is not None:
            last = exact < (2.0**-7 - 1) * self.most  # the largest value sets the next hop's scale: round it to nearest
            near = np.where((exact == near) | last, near, np.floor(exact + drawn * np.float32(2.0**-16)))
        return np.fmin(np.fmax(near + self.most, 0), self.base - 1)

    def _narrow(self, numbers: Floats) -> NDArray:
        """Round float32 block scales to their upper 16 or 24 bits, the form in which they are sent."""
        bits = numbers.view(np.uint32).astype(np.uint64) + (1 << (self._shift - 1))
        return np.where(np.isfinite(numbers), bits >> self._shift, 0x7FC00000 >> self._shift).astype(self.scale)

    def _wide(self, scales: NDArray) -> Floats:
        """Convert stored scales back to float32, as a column with one row per block."""
        return (scales.astype(np.uint32) << self._shift).view(np.float32)[:, np.newaxis]
