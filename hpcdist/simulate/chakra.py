"""Export per-rank programs as MLCommons Chakra execution traces, the input of simulators such as ASTRA-sim.

This module defines only the subset that it needs of et_def.proto from github.com/mlcommons/chakra.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from hpcdist.schedule.program import Operation, OpKind, Program

COMPUTE, SEND, RECEIVE = 4, 5, 6  # values of Chakra's NodeType enum
TEXT, FLAG, INT32, INT64, UINT64, MESSAGE = 9, 8, 5, 3, 4, 11  # protobuf field types
VALUES = {"int32_val": (7, INT32), "int64_val": (9, INT64), "uint64_val": (13, UINT64), "bool_val": (27, FLAG)}
READ_AS = {  # Chakra's reader takes each attribute from one field, and finds 0 if another was written
    "comm_src": "int32_val",
    "comm_dst": "int32_val",
    "comm_tag": "int32_val",
    "comm_size": "int64_val",
    "tensor_size": "uint64_val",
}
FIELDS = {  # message -> field -> (number, type)
    "AttributeProto": {"name": (1, TEXT), **VALUES},
    "GlobalMetadata": {"version": (1, TEXT)},
    "Node": {
        "id": (1, UINT64),
        "name": (2, TEXT),
        "type": (3, UINT64),  # an enum in Chakra, with the same wire format
        "data_deps": (5, UINT64),
        "duration_micros": (7, UINT64),
        "attr": (10, MESSAGE),
    },
}
MORE: dict[str, dict[str, Any]] = {  # extra descriptor settings per field
    "data_deps": {"label": 3},
    "attr": {"label": 3, "type_name": ".hpcdist.AttributeProto"},
    **{name: {"oneof_index": 0} for name in VALUES},  # otherwise protobuf omits the value 0
}


def messages() -> dict[str, Any]:
    """Build the protobuf message classes of the Chakra schema, and return them by name.

    Raises:
        ModuleNotFoundError: If protobuf is not installed.
    """
    from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

    file = descriptor_pb2.FileDescriptorProto(name="hpcdist-chakra.proto", package="hpcdist", syntax="proto3")
    for name, fields in FIELDS.items():
        message = file.message_type.add(name=name)
        for field, (number, kind) in fields.items():
            message.field.add(name=field, number=number, type=kind, **{"label": 1, **MORE.get(field, {})})
        if name == "AttributeProto":
            message.oneof_decl.add(name="value")
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return {name: message_factory.GetMessageClass(pool.FindMessageTypeByName(f"hpcdist.{name}")) for name in FIELDS}


def write(programs: Iterable[Program], folder: Path, itemsize: int = 4, reducing: float = 0.0) -> None:
    """Write each rank's program (its sends, receives and reductions) as a Chakra execution trace, NAME.RANK.et.

    Args:
        programs: The programs of all ranks.
        folder: Output directory. It is created if missing.
        itemsize: Bytes per element.
        reducing: Reduction time in seconds per byte.

    Raises:
        ModuleNotFoundError: If protobuf is not installed.
    """
    from google.protobuf.proto import serialize_length_prefixed

    kinds = messages()
    folder.mkdir(parents=True, exist_ok=True)
    for program in programs:
        with (folder / f"{program.name}.{program.rank}.et").open("wb") as file:
            serialize_length_prefixed(kinds["GlobalMetadata"](version="0.0.4"), file)
            for number, op in enumerate(program.operations):
                serialize_length_prefixed(kinds["Node"](**_node(program, number, op, itemsize, reducing)), file)


def _node(program: Program, number: int, op: Operation, itemsize: int, reducing: float) -> dict[str, Any]:
    """Return the fields of the Chakra graph node that represents one send, receive or local operation of a rank."""
    nbytes, sends = op.count * itemsize, op.kind is OpKind.SEND
    node = {"id": number, "name": f"{program.name}, step {op.step}: {op.kind.value}", "data_deps": op.after}
    if op.kind not in (OpKind.SEND, OpKind.RECV):
        seconds = reducing * nbytes * (op.kind is OpKind.REDUCE)
        return {
            **node,
            "type": COMPUTE,
            "duration_micros": round(1e6 * seconds),
            "attr": [*_attributes(tensor_size=nbytes)],
        }
    ends = (program.rank, op.peer) if sends else (op.peer, program.rank)
    tag = (op.step << 16 | op.segment) % 2**31
    attributes = _attributes(comm_src=ends[0], comm_dst=ends[1], comm_size=nbytes, comm_tag=tag)
    return {**node, "type": SEND if sends else RECEIVE, "attr": [*attributes]}


def _attributes(**values: int) -> Iterator[dict[str, Any]]:
    yield {"name": "is_cpu_op", "bool_val": False}
    yield from ({"name": name, READ_AS[name]: value} for name, value in values.items())
