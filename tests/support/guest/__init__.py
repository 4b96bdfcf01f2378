"""The QEMU guest of tests/rdma and tests/nfs, for kernel features that this machine may lack."""
