"""Optimizers on flat parameter buffers, learning-rate and batch-size schedules, and loss scaling."""
