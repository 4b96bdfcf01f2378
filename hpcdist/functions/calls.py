"""The list of mpi4py's point-to-point calls, from which the stand-ins for a communicator are built. It needs no MPI."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import cached_property
from typing import Any


class Form(Enum):
    """When a call's messages are complete."""

    BLOCKING = "when the call returns"
    NONBLOCKING = "when the request that it returns is; a probe returns at once"
    PERSISTENT = "when the request that it returns is, after each `Start`"


class Mode(Enum):
    """The mode of a send. The value is the letter in its name."""

    STANDARD = ""
    BUFFERED = "b"
    SYNCHRONOUS = "s"
    READY = "r"


@dataclass(frozen=True)
class Call:
    """A method of `MPI.Comm`.

    Attributes:
        parameters: The names of its parameters, in their order.
        mode: That of its send, or None if it sends nothing.
        receives: Whether it receives a message. A probe does not.
    """

    name: str
    parameters: tuple[str, ...]
    form: Form
    mode: Mode | None = None
    receives: bool = False

    @cached_property
    def is_pickled(self) -> bool:
        """Whether its messages are Python objects."""
        return self.name.islower()

    @cached_property
    def is_probe(self) -> bool:
        """Whether it only looks for a message."""
        return not (self.mode or self.receives)

    @cached_property
    def matches(self) -> bool:
        """Whether it is a probe that returns an `MPI.Message`, from which alone the message can be received."""
        return self.name.lower().endswith("mprobe")

    @cached_property
    def replaces(self) -> bool:
        """Whether it sends from and receives into one buffer."""
        return self.name.endswith("_replace")

    def bind(self, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> dict[str, Any]:
        """Return the given arguments under the names that `Sendrecv` has for them, without any default.

        Raises:
            TypeError: If mpi4py would refuse them for their number or their names.
        """
        given = dict(zip(self.parameters, arguments, strict=False), **keywords)
        if len(given) != len(arguments) + len(keywords) or not given.keys() <= self._roles.keys():
            raise TypeError(f"{self.name}() takes the arguments {', '.join(self.parameters)}, each at most once")
        if not given.keys() >= self._required:
            raise TypeError(f"{self.name}() needs the argument {min(self._required - given.keys())}")
        return {role: value for name, value in given.items() for role in self._roles[name]}

    def keywords(self, bound: Mapping[str, Any]) -> dict[str, Any]:
        """Return this call's share of what any call's `bind` has returned, under its own names."""
        return {name: bound[roles[0]] for name, roles in self._roles.items() if roles[0] in bound}

    @cached_property
    def _required(self) -> set[str]:
        if self.mode:
            return {self.parameters[0], "dest"}
        return {"buf"} if self.receives and not self.is_pickled else set()

    @cached_property
    def _roles(self) -> dict[str, tuple[str, ...]]:
        tag = ("sendtag",) if self.mode else ("recvtag",)
        buffer = ("sendbuf", "recvbuf") if self.replaces else ("sendbuf",) if self.mode else ("recvbuf",)
        renamed = {"tag": tag, "buf": buffer, "obj": buffer, "sendobj": buffer}
        return {name: renamed.get(name, (name,)) for name in self.parameters}


def _sends() -> Iterator[Call]:
    typed = "buf", "dest", "tag"
    pickled = "obj", "dest", "tag"
    for mode in Mode:
        name = f"{mode.value}send"
        yield Call(name.capitalize(), typed, Form.BLOCKING, mode)
        yield Call(f"I{name}", typed, Form.NONBLOCKING, mode)
        yield Call(f"{name.capitalize()}_init", typed, Form.PERSISTENT, mode)
        if mode is not Mode.READY:
            yield Call(name, pickled, Form.BLOCKING, mode)
            yield Call(f"i{name}", pickled, Form.NONBLOCKING, mode)
    yield Call("Psend_init", ("buf", "partitions", "dest", "tag", "info"), Form.PERSISTENT, Mode.STANDARD)


def _receives() -> Iterator[Call]:
    parameters = "buf", "source", "tag"
    for name in ("Recv", "recv"):
        yield Call(name, (*parameters, "status"), Form.BLOCKING, receives=True)
    for name in ("Irecv", "irecv"):
        yield Call(name, parameters, Form.NONBLOCKING, receives=True)
    yield Call("Recv_init", parameters, Form.PERSISTENT, receives=True)
    yield Call("Precv_init", ("buf", "partitions", "source", "tag", "info"), Form.PERSISTENT, receives=True)


def _exchanges() -> Iterator[Call]:
    two_buffers = "dest", "sendtag", "recvbuf", "source", "recvtag"
    one_buffer = "buf", "dest", "sendtag", "source", "recvtag"
    yield Call("Sendrecv", ("sendbuf", *two_buffers, "status"), Form.BLOCKING, Mode.STANDARD, True)
    yield Call("sendrecv", ("sendobj", *two_buffers, "status"), Form.BLOCKING, Mode.STANDARD, True)
    yield Call("Isendrecv", ("sendbuf", *two_buffers), Form.NONBLOCKING, Mode.STANDARD, True)
    yield Call("Sendrecv_replace", (*one_buffer, "status"), Form.BLOCKING, Mode.STANDARD, True)
    yield Call("Isendrecv_replace", one_buffer, Form.NONBLOCKING, Mode.STANDARD, True)


def _probes() -> Iterator[Call]:
    parameters = "source", "tag", "status"
    for name in ("probe", "mprobe"):
        for spelling in (name, name.capitalize()):
            yield Call(spelling, parameters, Form.BLOCKING)
        for spelling in (f"i{name}", f"I{name}"):
            yield Call(spelling, parameters, Form.NONBLOCKING)


CALLS = {call.name: call for call in (*_sends(), *_receives(), *_exchanges(), *_probes())}

# The calls that only send, by their form, their mode and whether they are pickled.
SENDS = {
    (call.form, call.mode, call.is_pickled): call
    for call in CALLS.values()
    if call.mode and not call.receives and "partitions" not in call.parameters
}
