"""Data sets: importing users' files, validating and reading HDF5, scaling features, and shuffling samples.

For `hpcdist train --data FILE.py:FUNCTION`:

- The training, validation and test sets must be disjoint.
- The target of a dict sample is its entry `labels`, `label`, `target`, `targets` or `y`. A single input may have any
  name. Samples may be nested, as in `(x, (energy, forces))`.
- Lists, arrays and PyTorch's `TensorDataset` need no seed for each sample, so they are the fastest way to return small
  samples that are in memory.

For `hpcdist train --data FILE`:

- An .npz file holds `x` and `y`, or `x_train`, `y_train`, `x_test` and `y_test`. The same names work in HDF5, NetCDF-4
  and MATLAB 7.3 files. An .npz or IDX file must fit into memory.
- Zstd, Blosc and LZ4 need the package `hdf5plugin`.
- Many files can stand behind one virtual dataset. Each takes a file descriptor on every rank.
- An HDF5 file that has unsuitable chunks or needs an import is copied beside the checkpoints, unless it is small. The
  copy takes at most 2 GiB, and is deleted when the launch ends.
- If the file is written to or touched, the run saves and stops, unless it has read all samples into memory. It can
  resume if the contents are the same. The run also saves if only its data stays unreadable after an outage.
- If a long run of blank samples is meant, create the dataset with `fillvalue=0`, or in NetCDF give the variable a
  `_FillValue` or `missing_value`. The file is otherwise refused as unfinished.
"""
