"""Artificial delays of asynchronous workers."""


class Delays:
    """Hooks that tests and benchmarks override to simulate slow or late workers. The defaults do nothing."""

    def step(self, seconds: float) -> None:
        """Optionally delay the worker after a local step that took `seconds`."""

    def join(self) -> None:
        """Optionally delay a spare rank before it replaces a failed worker."""
