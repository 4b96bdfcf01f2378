"""A user's PyTorch module as a model of `hpcdist train`: loading, a trial, losses, GPUs and overlap."""
