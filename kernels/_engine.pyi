"""The C interpreter of unbound programs.

`hpcdist.collectives.run.host.arguments` describes the tuples and the results.
It trusts the addresses and the programs that it is given.
"""

from collections.abc import Callable
from typing import Any

class Program:
    """A program in C structs."""

    def __new__(cls, source: tuple, /) -> Program:
        """`source` is a `ProgramSource`."""

class Engine:
    """Runs one program at a time. It releases the GIL for large arrays, and after waiting for two microseconds.

    Its waits drive MPI, so that the program's other messages make progress. So do runs that need not wait.
    """

    runs: int  # that have started
    running: bool  # from the start of a run until it completes; an error leaves it set
    scratch: Any  # a contiguous array; a program that needs more of it is refused
    patience_ns: int  # from the first wait of a blocking `resume` until it returns PENDING
    awake_ns: int  # of one wait, after which it sleeps between its polls; 0 for never
    nap_ns: int  # the shortest such sleep, or 0 for the default
    mpi_error: int  # after MPI_FAILED
    fused: Any  # gets `buffer`, `out`, `op` and `algorithm` of an all-reduce of a list or dict, until `clear_entries`

    def __new__(cls, mpi: tuple, layout: tuple, /) -> Engine:
        """`mpi` is a `transport.EngineLibrary`, and `layout` an `EngineLayout`."""

    def bind(self, program: Program, arguments: tuple, /) -> None:
        """Set the program and the arguments for `begin` and `run`."""

    def unbind(self) -> None:
        """Make `begin` and `run` return REFUSED until the next `bind`."""

    def begin(self) -> int:
        """Start a run without executing anything, and return PENDING or REFUSED."""

    def resume(self, block: bool, /) -> int:
        """Continue the run until it ends or has waited: for a while if `block`, and otherwise at all."""

    def run(self, finish: Callable[[int], object], /) -> object:
        """Begin a run and resume it, blocking. Unless its result is DONE, pass that to `finish`."""

    def position(self) -> dict[str, Any] | None:
        """Return the fields of a `Position`: of the last wait if another thread advances the run. None between runs."""

    def abandon(self) -> list[int]:
        """Forget the messages in flight, and return the handles of their requests."""

    def add_entry(self, entry: tuple, /) -> None:
        """Let `enter` run the calls that an `Entry` describes."""

    def clear_entries(self) -> None:
        """Remove all entries."""

    def enter(self, name: str, buffer: Any, out: Any, op: Any, algorithm: Any, root: Any, counts: Any, /) -> int:
        """Begin and resume a blocking call with `AgreedCounts` or None. Return REFUSED if no entry takes it."""

class Graph:
    """Runs one device graph. Every method but `position` may release the GIL."""

    def __new__(cls, mpi: object, driver: object, settings: object, nodes: list[Any], /) -> Graph:
        """The attributes of the arguments are the fields of `Mpi`, `Driver`, `Graph` and `Node` in C."""

    def begin(self, arrays: bytes, stream: int, patience_ns: int, /) -> int:
        """Start a run on `arrays`, a `RunArrays` that must outlive it, after the work on `stream`."""

    def resume(self, patience_ns: int, awake_ns: int, /) -> int:
        """Continue the run. A wait ends `hand_over`."""

    def hand_over(self, is_wanted: bool, /) -> None: ...
    def position(self) -> int: ...
    def abandon(self) -> list[int]: ...
    def failure(self) -> tuple[int, int, int]:
        """Return `Graph.failure`, and after WRONG_LENGTH the real and the expected size of the message."""

def end_graph_thread() -> None: ...

class Shortcut:
    """Calls `Engine.enter` in place of `function`; see `hpcdist.collectives.call.shortcut`."""

    def __new__(cls, source: tuple, /) -> Shortcut:
        """`source` is a `ShortcutSource`."""

    def __call__(self, *arguments: Any, **keywords: Any) -> Any: ...

class Forward:
    """A descriptor that gives `function` on the class, and the instance's `attribute` on an instance."""

    def __new__(cls, function: Callable[..., Any], attribute: str, /) -> Forward: ...

class Route:
    """A collective method of the drop-in; see `hpcdist.dropin.dispatch`. It calls `function` for any unusual call."""

    def __new__(cls, source: tuple, /) -> Route:
        """`source` is a `RouteSource`."""

    def __call__(self, *arguments: Any, **keywords: Any) -> Any: ...

def add_or_match(no_offer: bytes, left: Any, right: Any, /) -> Any:
    """See the function of this name in `hpcdist.dropin.objects`."""

def sum_objects(bound: tuple, /, *arguments: Any, **keywords: Any) -> Any:
    """Run a lowercase `allreduce`. `bound` has its Python version, mpi4py's, MPI.SUM, the addition and `no_offer`."""

def hash_members(collection: object, /) -> int:
    """Hash all that validation reads of a list, tuple or dict of scalars and contiguous NumPy arrays, or return 0."""

def copy_members(arrays: Any, keys: tuple[Any, ...], pack: Any, unpacks: bool, /) -> Any:
    """Copy the contiguous NumPy `arrays` with these `keys` into `pack` or out of it, and return `pack`."""

def as_method(function: Callable[..., Any], /) -> Any:
    """Return a descriptor that binds `function` to an instance."""
