"""Artificial delays of asynchronous workers."""


class Delays:
    """A hook that benchmarks override to simulate slow workers. The default does nothing."""

    def step(self, seconds: float) -> None:
        """Optionally delay the worker after a local step that took `seconds`."""
