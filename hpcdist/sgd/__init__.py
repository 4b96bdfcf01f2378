"""The parts of a data-parallel SGD step: weights, gradients, update and schedule.

`hpcdist.DistributedOptimizer` combines them for a user's own loop, and `hpcdist train` for its models. Each part owns
its buffers and its checkpoint entries.
"""
