"""All-reduce a list or dict of arrays. Small arrays are packed together, so that they share a call's latency.

A collection of contiguous NumPy arrays and scalars is validated only if its form is new, and is copied by a C loop.
On a GPU, one kernel fills a pack and one empties it; only strided or overlapping arrays are copied singly.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, MutableMapping
from functools import partial
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np

from hpcdist.collectives.agree.arguments import COLLECTIONS, SCALARS, Arguments, InvalidCallError, check_array
from hpcdist.collectives.agree.signature import operator_name, problem_of_options, signature_of
from hpcdist.collectives.call.blocking import TIED, BlockingCalls
from hpcdist.collectives.call.numbers import reduce_number
from hpcdist.collectives.run.host.arguments import DONE, RunArguments
from hpcdist.collectives.run.host.programs import identity_of
from hpcdist.device import accelerator_of
from hpcdist.device.buffers import address_of
from hpcdist.device.cuda_tensors import gpu_of_tensors, on_torch_stream
from hpcdist.device.foreign import as_array
from hpcdist.device.overlaps import overlapping_groups
from hpcdist.kernels.bucket import copy_tensors
from hpcdist.kernels.device import CUDA
from hpcdist.kernels.extension import ENGINE, load
from hpcdist.kernels.segments import Segments

UNPACKED_FROM = 1 << 20  # bytes; copying such an array costs more than the latency of its own call
PACK_BYTES = 16 << 20  # a pack is closed when it reaches this size

_ENGINE = load(ENGINE).module

Pack = tuple[tuple[Any, ...], Callable[[], Any]]  # the keys of the arrays of one call, and what allocates their copy


class FusedCalls(NamedTuple):
    """The calls that reduce a collection."""

    layout: list[tuple[Any, ...]]  # see `BlockingCalls.refuse_layout`
    check: RunArguments  # compares the ranks' layouts
    numbers: list[Any]  # the keys of the scalars
    large: list[Pack]  # the unpacked arrays and the full packs
    small: list[Pack]
    copy: Callable[[Any, tuple[Any, ...], Any, bool], Any]  # see `_copy_members`


def allreduce_fused(calls: BlockingCalls, buffer: Any, out: Any, op: Any, algorithm: Any) -> None:
    """Run an all-reduce whose `buffer` and `out` are lists, tuples or dicts of arrays. Collective."""
    op = op if type(op) is str else operator_name(op)
    has_form = calls.executor.compiled and type(op) is str
    form = (op, _ENGINE.hash_members(buffer), out is None or _ENGINE.hash_members(out)) if has_form else (None,)
    if packing := calls.by_form.get(form):
        _reduce(calls, packing, buffer, buffer, buffer if out is None else out, op, algorithm)
        return
    sources = _by_key(buffer)
    takes_numbers = out is None and isinstance(buffer, list | MutableMapping)
    numbers = [key for key, value in sources.items() if takes_numbers and isinstance(value, SCALARS)]
    for key in numbers:
        del sources[key]
    with on_torch_stream(gpu_of_tensors(*sources.values())):
        try:
            sources, targets, twins = _members(sources, out)
            _check_operator(calls, op, sources)
        except InvalidCallError as error:
            calls.same_call()
            calls.refuse_layout([], str(error))
        layout = [(key, source.dtype.str, source.shape) for key, source in sources.items()]
        layout += [(key, None, ()) for key in numbers]
        layout += [(key, TIED, first) for key, first in twins.items()]
        copy = _ENGINE.copy_members if all(form) else partial(_copy_members, calls)
        packing = FusedCalls(layout, RunArguments(key=identity_of(layout)), numbers, *_packs(sources), copy)
        if all(form):
            calls.remember(form, packing)
            calls.executor.engine.fused = partial(allreduce_fused, calls)
        _reduce(calls, packing, buffer, sources, targets, op, algorithm)


def _reduce(
    calls: BlockingCalls, packing: FusedCalls, buffer: Any, sources: Any, targets: Any, op: Any, algorithm: Any
) -> None:
    """Reduce the scalars in `buffer`, and the arrays `sources` into `targets`. Collective."""
    layout, check, numbers, large, small, copy = packing
    if not calls.executor.run(calls.bare_check, check):
        calls.refuse_layout(layout, None)
    for key in numbers:
        buffer[key] = reduce_number(calls, "allreduce", buffer[key], op, algorithm)
    filled = []  # before any result can overwrite their inputs
    for keys, allocate in small:
        filled.append((keys, copy(sources, keys, allocate(), False)))
    if large:
        early = _overwritten_early(large, sources, targets)
        copies = {keys: copy(sources, keys, allocate(), False) for keys, allocate in early}
        for keys, allocate in large:
            if len(keys) == 1 and keys not in copies:
                source, target = sources[keys[0]], targets[keys[0]]
                calls.run(Arguments("allreduce", source, None if target is source else target, op, algorithm))
            else:
                packed = copies.pop(keys) if keys in copies else copy(sources, keys, allocate(), False)
                calls.run(Arguments("allreduce", packed, None, op, algorithm))
                copy(targets, keys, packed, True)
    for keys, packed in filled:
        if (code := calls.enter("allreduce", packed, None, op, algorithm, 0, None)) != DONE:
            calls.complete(code, Arguments("allreduce", packed, None, op, algorithm))
        copy(targets, keys, packed, True)


def _copy_members(calls: BlockingCalls, arrays: Any, keys: tuple[Any, ...], packed: Any, unpacks: bool) -> Any:
    """Copy the `arrays` with these `keys` into `packed` or out of it, on a GPU with one kernel. Return `packed`."""
    members = [arrays[key] for key in keys]
    starts = [0, *accumulate(array.size for array in members)]
    device = accelerator_of(packed)
    # Tied arrays are written one after another, so that all ranks end with the same bits.
    groups = overlapping_groups(enumerate(members)) if device and unpacks else ()
    tied = {number for group in groups for number in group}
    by_kernel = []
    words = 2 if packed.itemsize > 8 else 1  # the kernels move elements of up to 8 bytes
    for number, (array, start) in enumerate(zip(members, starts, strict=False)):
        if device and array.flags.c_contiguous and number not in tied:
            by_kernel.append((array.data.ptr, words * start, words * array.size))
        elif unpacks:
            array[...] = packed[start : start + array.size].reshape(array.shape)
        else:
            packed[start : start + array.size].reshape(array.shape)[...] = array
    if by_kernel:
        addresses, offsets, sizes = zip(*by_kernel, strict=True)
        if (form := (packed.device.id, offsets, sizes)) not in calls.by_form:
            calls.remember(form, Segments(sizes, starts=offsets))
        flat = packed.view(f"u{packed.itemsize // words}")
        copy_tensors(
            "unpack" if unpacks else "pack", flat, CUDA.put(np.array(addresses, np.uint64)), calls.by_form[form]
        )
    if device and unpacks:  # as after any blocking call, every stream may use the result
        device.current().record().wait()
    return packed


def _overwritten_early(packs: list[Pack], sources: Any, targets: Any) -> list[Pack]:
    """Return the packs that must be copied before the first call, because a result may overwrite their input.

    The calls themselves do not depend on it, so the arrays may share memory on only some ranks.
    """
    members = [(number, key) for number, (keys, _) in enumerate(packs) for key in keys]
    arrays = [(number, sources[key]) for number, key in members]
    arrays += [(number, targets[key]) for number, key in members if targets[key] is not sources[key]]
    if len({id(array) for _, array in arrays if type(array) is np.ndarray and array.flags.owndata}) == len(arrays):
        return []  # the usual case, which is much faster to see than the addresses
    return [
        packs[number] for number in {number for group in overlapping_groups(arrays) for number in sorted(group)[1:]}
    ]


def _by_key(collection: Any) -> dict[Any, Any]:
    if isinstance(collection, Mapping):  # the ranks may have inserted the keys in different orders
        return {key: collection[key] for key in sorted(collection, key=repr)}
    return dict(enumerate(collection))


def _members(arrays: dict[Any, Any], out: Any) -> tuple[dict[Any, Any], dict[Any, Any], dict[Any, Any]]:
    """Return the validated inputs and outputs by key, and the first key of each array that occurs again.

    Such an array, like a tied weight, is reduced once.
    """
    results = arrays
    if out is not None:
        results = _by_key(out) if isinstance(out, COLLECTIONS) else {}
        if results.keys() != arrays.keys():
            raise InvalidCallError("out must have the same keys, or the same length, as buffer")
    sources: dict[Any, Any] = {}
    targets, twins = {}, {}
    first_keys: dict[int, Any] = {}
    for key, array in arrays.items():
        source = _checked(f"buffer[{key!r}]", array, written=out is None)
        target = source if out is None else _checked(f"out[{key!r}]", results[key], written=True)
        if (type(target), target.dtype, target.shape) != (type(source), source.dtype, source.shape):
            raise InvalidCallError(f"out[{key!r}] must have the shape, dtype and kind of memory of buffer[{key!r}]")
        if id(results[key]) not in first_keys:
            first_keys[id(results[key])] = key
            sources[key], targets[key] = source, target
            continue
        first = twins[key] = first_keys[id(results[key])]
        if source.size and out is not None and address_of(source) != address_of(sources[first]):
            raise InvalidCallError(f"out[{key!r}] is also out[{first!r}], but their inputs differ; give each its own")
    return sources, targets, twins


def _checked(name: str, array: Any, written: bool) -> Any:
    array = array if type(array) is np.ndarray else as_array(array)
    check_array(name, array, "allreduce", written)
    return array


def _check_operator(calls: BlockingCalls, op: Any, sources: dict[Any, Any]) -> None:
    """Refuse an operator that does not suit one of the dtypes, before any array is changed."""
    for array in {source.dtype: source for source in sources.values()}.values():
        if problem := problem_of_options(signature_of("allreduce", array, op, "auto"), calls.transport):
            raise InvalidCallError(problem)


def _packs(sources: dict[Any, Any]) -> tuple[list[Pack], list[Pack]]:
    """Return the large and the small groups of arrays. A group has one dtype and one kind of memory."""
    large: list[Pack] = []
    groups: dict[tuple[type, np.dtype], list[Any]] = {}
    sizes: dict[tuple[type, np.dtype], int] = {}

    def pack_of(keys: list[Any]) -> Pack:
        first = sources[keys[0]]
        array_type: Callable[..., Any] = type(first)
        return (*keys,), partial(array_type, sum(sources[key].size for key in keys), first.dtype)

    for key, source in sources.items():
        if source.nbytes >= UNPACKED_FROM:
            large.append(pack_of([key]))
            continue
        kind = type(source), source.dtype
        groups.setdefault(kind, []).append(key)
        sizes[kind] = sizes.get(kind, 0) + source.nbytes
        if sizes[kind] >= PACK_BYTES:
            del sizes[kind]
            large.append(pack_of(groups.pop(kind)))
    return large, [*map(pack_of, groups.values())]
