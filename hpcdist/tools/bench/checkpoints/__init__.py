"""Benchmark of checkpoint save and restore, compared with h5py, torch.distributed.checkpoint and raw file I/O.

All methods save the same random bytes to the same directory. They run in rounds with a rotating order, so that drift in
machine performance affects all methods equally.

`report` defines the command, tables and figure, and `ranks` takes the measurements. `state` creates the data to save,
`ways` implements the save methods, `dcp` runs PyTorch's in a separate interpreter, and `files` has raw file I/O and
page cache control.
"""
