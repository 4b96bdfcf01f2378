"""Validate the arguments of a collective on this rank, so that a bad call fails where it is made."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor
from torch.distributed import ReduceOp

from hpcdist.adapters.backend.tensors import check_supported, numpy_dtype
from hpcdist.kernels.reduce import ops_for

_NAMES = {"SUM": "sum", "AVG": "avg", "PRODUCT": "prod", "MIN": "min", "MAX": "max"}
_NAMES |= {"BAND": "band", "BOR": "bor", "BXOR": "bxor"}
OPERATORS = {int(getattr(ReduceOp, torch_name)): op for torch_name, op in _NAMES.items()}
_PREMUL_SUM = int(ReduceOp.RedOpType.PREMUL_SUM)


def single(tensors: Sequence[Tensor] | Tensor, allow_sparse: bool = False) -> Tensor:
    """Return the one tensor that PyTorch passes, alone or in a list."""
    tensors = [tensors] if isinstance(tensors, Tensor) else tensors
    if len(tensors) != 1:
        raise RuntimeError(f"hpcdist's backend takes one tensor per process in this call, got {len(tensors)}")
    check_supported(tensors, allow_sparse)
    return tensors[0]


def factor_of(given: Any, tensor: Tensor) -> Any:
    """Return the factor of PREMUL_SUM, which FSDP2 uses to scale gradients, or None if `given` has another operator."""
    op = getattr(given, "reduceOp", given)
    if op is None or int(getattr(op, "op", op)) != _PREMUL_SUM:
        return None
    if not tensor.is_floating_point():
        raise RuntimeError(f"ReduceOp.PREMUL_SUM is not defined for {tensor.dtype}")
    return op.__getstate__()[1]


def operator_of(given: Any, tensors: Sequence[Tensor]) -> str:
    """Return hpcdist's name for the operator in `given`, which is a ReduceOp, PyTorch's options, or None for a sum."""
    op = getattr(given, "reduceOp", given)
    kind = ReduceOp.SUM if op is None else getattr(op, "op", op)
    name = OPERATORS.get(int(kind))
    if name is None:
        raise RuntimeError(
            f"hpcdist's backend does not support {kind} in this call; it has ReduceOp.{', '.join(_NAMES)}"
        )
    for tensor in tensors:
        dtype = numpy_dtype(tensor)
        if name != "sum" and name not in (("avg",) if tensor.is_sparse else ops_for(dtype)):
            what = "sparse tensors" if tensor.is_sparse else tensor.dtype
            raise RuntimeError(f"ReduceOp.{kind.name} is not defined for {what}")
    return name


def root_of(given: Any, size: int) -> int:
    """Return the rank in `given`, which is PyTorch's options or a number."""
    root: int = getattr(given, "rootRank", given)
    if not 0 <= root < size:
        raise RuntimeError(f"rank {root} is not in the group, whose ranks are 0 to {size - 1}")
    return root


def part_of(part: Tensor, whole: Tensor, size: int) -> None:
    """Check that `whole` consists of `size` tensors like `part`."""
    check_supported((part, whole))
    if whole.dtype != part.dtype or whole.numel() != size * part.numel():
        raise RuntimeError(
            f"the whole tensor must have {size} times the elements of one rank's part and the same dtype, got "
            f"{_describe(whole)} and {_describe(part)}"
        )


def per_rank(given: Sequence[Any], size: int, like: Tensor, own: int | None = None) -> list[Tensor]:
    """Return a list of one tensor per rank, which PyTorch may have wrapped in another list.

    All must have the dtype of `like`. The one at the index `own` must also have its size, or all if that is None.
    """
    parts = list(given[0] if len(given) == 1 and not isinstance(given[0], Tensor) else given)
    if len(parts) != size:
        raise RuntimeError(f"the list must have one tensor for each of the {size} ranks, got {len(parts)}")
    check_supported([like, *parts])
    for rank, part in enumerate(parts):
        if part.dtype != like.dtype or (own in (None, rank) and part.numel() != like.numel()):
            raise RuntimeError(f"tensor {rank} of the list is {_describe(part)}, but {_describe(like)} is needed")
    return parts


def exchanged_counts(
    output: Tensor, whole: Tensor, output_rows: Sequence[int], input_rows: Sequence[int], size: int
) -> tuple[list[int], list[int]] | tuple[()]:
    """Return the elements that an all-to-all sends to and receives from each rank, or nothing for equal parts."""
    check_supported((output, whole))
    sent, received = _counts("input", whole, input_rows, size), _counts("output", output, output_rows, size)
    is_even = not (len(input_rows) or len(output_rows))
    if output.dtype != whole.dtype or (is_even and sent != received):
        raise RuntimeError(f"the output is {_describe(output)}, which does not match the input, {_describe(whole)}")
    return () if is_even else (sent, received)


def _counts(name: str, tensor: Tensor, rows: Sequence[int], size: int) -> list[int]:
    length = len(tensor)
    split = [*map(int, rows)] or [length // size] * size
    if len(split) != size or sum(split) != length or min(split) < 0:
        how = f"as {split}" if len(rows) else "evenly"
        raise RuntimeError(f"the {length} rows of the {name} cannot be split {how} among {size} ranks")
    return [each * tensor.shape[1:].numel() for each in split]


def _describe(tensor: Tensor) -> str:
    return f"{tensor.dtype}{list(tensor.shape)}"
