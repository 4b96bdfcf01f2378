"""A script that still has a view of memory which it has unmapped."""

import mmap

import numpy as np

import hpcdist

block = mmap.mmap(-1, 64 << 20)
stale = np.ndarray(len(block), np.uint8, block)[1:]
block.close()
assert len([*hpcdist.Run("out").enumerate(range(3))]) == 3
