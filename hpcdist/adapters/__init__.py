"""Adapters that train PyTorch models with hpcdist's collectives and pipeline runtime."""
