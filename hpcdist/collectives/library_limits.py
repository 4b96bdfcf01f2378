"""The calls that the MPI library or NCCL can run in hpcdist's place. Importing this does not start MPI."""

from __future__ import annotations

from hpcdist.collectives.signature import REDUCING, Signature
from hpcdist.device.paths import HOST

MAX_COUNT = 2**31 - 1
ON_DEVICE = ("allreduce", "reduce_scatter", "allgather")

# The reductions whose results are those that hpcdist documents. MPI has no average and no 16-bit floats. Its maximum
# and minimum may drop a NaN, and a complex product may round differently on each rank. Some releases saturate sums of
# 8 and 16 bits, or compare unsigned integers as signed ones.
_BITWISE = ("band", "bor", "bxor")
_REDUCTIONS = {
    **dict.fromkeys(("float32", "float64"), ("sum", "prod")),
    **dict.fromkeys(("complex64", "complex128"), ("sum",)),
    **dict.fromkeys(("int32", "int64"), ("sum", "prod", "max", "min", *_BITWISE)),
    **dict.fromkeys(("uint32", "uint64"), ("sum", "prod", *_BITWISE)),
    **dict.fromkeys(("int8", "int16"), ("max", "min", *_BITWISE)),
    **dict.fromkeys(("uint8", "uint16"), _BITWISE),
    "bool": ("land", "lor", "lxor"),
}


def why_unsupported(signature: Signature) -> str | None:
    """Return why the MPI library cannot run a call, or None if it can. All ranks get the same answer."""
    if signature.memory != HOST and signature.call not in ON_DEVICE:
        return f"on device arrays, hpcdist uses it only for {', '.join(ON_DEVICE)}"
    if signature.codec:
        return "it cannot apply a codec"
    if signature.call in REDUCING and signature.op not in _REDUCTIONS.get(signature.dtype, ()):
        return f"it does not guarantee hpcdist's result for {signature.op} of {signature.dtype}"
    if signature.count > MAX_COUNT:
        return f"it takes at most {MAX_COUNT} elements"
    return None


def supports(signature: Signature) -> bool:
    """Return whether the MPI library can run a call. For unequal counts, `signature.count` must bound every array."""
    return why_unsupported(signature) is None


# NCCL's type for each dtype, and how many of those make an element. It has no 16-bit integers and no bitwise operators.
# As with MPI, its maximum and minimum may drop a NaN, and its average rounds differently.
_NCCL_FLOATS = ("float16", "bfloat16", "float32", "float64")
_NCCL_INTEGERS = ("int8", "uint8", "int32", "uint32", "int64", "uint64")
NCCL_TYPES = {
    **{name: (name, 1) for name in (*_NCCL_FLOATS, *_NCCL_INTEGERS)},
    "complex64": ("float32", 2),
    "complex128": ("float64", 2),
}
_NCCL_REDUCTIONS = {
    **dict.fromkeys(_NCCL_FLOATS, ("sum", "prod")),
    **dict.fromkeys(_NCCL_INTEGERS, ("sum", "prod", "max", "min")),
    **dict.fromkeys(("complex64", "complex128"), ("sum",)),
}


def why_unsupported_by_nccl(signature: Signature) -> str | None:
    """Return why NCCL cannot run an all-reduce, or None if it can. All ranks get the same answer."""
    if signature.memory != "cuda":
        return "the arrays are not on NVIDIA GPUs"
    if signature.codec:
        return "it cannot apply a codec"
    if signature.op not in _NCCL_REDUCTIONS.get(signature.dtype, ()):
        return f"it does not guarantee hpcdist's result for {signature.op} of {signature.dtype}"
    return None
