"""The executors that need a GPU: kernels on the memory of its peers, and the wrapper for PyTorch's tensors."""
