"""Keep a program's own arrays in step with the flat parameters of a `DistributedOptimizer`.

The leaves of the program's containers become views of the flat buffer. An array that is assigned in their place is
adopted, and an original that the program still refers to gets a copy of each update. Only a step adopts: until then,
the program may hold the views, to put them back.
"""

from __future__ import annotations

import logging
import sys
import weakref
import zlib
from collections.abc import Callable, Iterator
from functools import cached_property, reduce
from itertools import repeat, zip_longest
from operator import call, getitem, is_
from typing import Any, NamedTuple

import numpy as np
from xxhash import xxh3_64_intdigest

from hpcdist.checkpoint.finite import require_finite
from hpcdist.device import accelerator_of
from hpcdist.device.buffers import address_of
from hpcdist.device.transfers import like, on_host
from hpcdist.errors import ArgumentError
from hpcdist.kernels.bucket import Bucket
from hpcdist.kernels.host_loops import loops_for
from hpcdist.optim.layers import is_on_gpu, views
from hpcdist.optim.optimizer import Array
from hpcdist.optim.tiles import LAYER, tile_table
from hpcdist.sgd import live, tree
from hpcdist.sgd.entries import MISSED
from hpcdist.sgd.weights import PARAMETERS, Weights

logger = logging.getLogger(__name__)

SAMPLED = 4  # elements of each layer in `BoundParameters.checksum`

Reference = Callable[[], Array]  # gives an array as long as the program can see its memory, and None afterwards

# The originals of each view by its `id`. A later optimizer that is given the view must update them too.
_ORIGINALS: dict[int, list[Reference]] = {}
_OPEN: weakref.WeakSet[BoundParameters] = weakref.WeakSet()


def wait_for_jax() -> None:
    """Wait for all pending calls of JAX, which read NumPy arguments in place and after the call has returned."""
    jax = sys.modules["jax"]
    jax.block_until_ready(jax.live_arrays())


def originals_of(view: Array) -> list[Array]:
    """Return the program's arrays that get a copy of each update of an optimizer's `view`."""
    return [array for array in map(call, _ORIGINALS.get(id(view), ())) if array is not None]


class Shown(NamedTuple):
    """The assigned values that were last copied to a state's entry. Copying them again would undo a restore."""

    values: Array
    entry: Array


class BoundParameters:
    """The program's parameters, bound to `weights`.

    Args:
        root: The program's dict, list or tuple.
        weights: The flat parameters, whose layers are named as its leaves.
        warns: Whether this rank logs warnings.

    Attributes:
        views: A view of `weights.master` for each name.
        structure: That of `root`.
        has_adopted: Whether the latest `adopt_changes` has found an assignment.
    """

    def __init__(self, root: Any, weights: Weights, warns: bool) -> None:
        self._root = root
        self._weights = weights
        self._warns = warns
        self._was_kept = False
        self._is_lent = False  # whether the program has `root` only from `containers`
        self._casts: Callable[[], Any] | None = None  # a weak reference to the result of `make_casts`
        self._uses_both = False  # whether the program has read those casts while it had `root`
        # An entry that only one state has, by its `id`. Its references count that state and the copies of it.
        self._state_entries: weakref.WeakValueDictionary[int, Array] = weakref.WeakValueDictionary()
        self.has_adopted = False
        self._routes = dict(tree.routes_of(root))
        self._stand_ins: dict[str, Reference] = {}  # the entries that a state has had for assigned layers
        self._shown: dict[str, Shown] = {}  # since the last step
        self.views = views(weights.master, {name: layer.shape for name, layer in weights.layers.items()})
        self.structure = tree.Structure(root, [*self.views])
        by_layer = [self._originals_of(name, leaf) for name, leaf in tree.leaves_of(root) if name in self.views]
        # A layer has several originals if it has passed through earlier optimizers, one for each generation.
        generations = zip_longest(*by_layer, fillvalue=_constant(None))
        self._copies = [Originals(references, weights) for references in generations]
        self._shared: dict[str, SharedLayer] = {}
        self._conflict = ""
        self._has_own_originals = True  # whether no other optimizer writes to them
        self._noted: list[tuple[str, Reference, int]] = []  # the layer and the digest of each original
        for other in [*_OPEN]:
            self._share_with(other)
        self.put_views()
        _OPEN.add(self)

    def _originals_of(self, name: str, leaf: Any) -> list[Reference]:
        """Return the arrays that get a copy of this layer, and note them for a later optimizer."""
        if not (isinstance(leaf, np.ndarray) or accelerator_of(leaf)):  # such as JAX's, which cannot change
            return []
        own: Reference = weakref.ref(leaf) if leaf.base is None else _constant(leaf)
        earlier = [reference for reference in _ORIGINALS.get(id(leaf), ()) if reference() is not None]
        if self._warns and earlier and _differs(earlier[-1](), leaf):
            logger.warning(
                "hpcdist: %r differs from the original array that an earlier optimizer replaced. Training continues "
                "from the value that was passed now, and overwrites the original",
                name,
            )
        view = self.views[name]
        # Only weakly, for a view of an earlier optimizer: a series of optimizers must not keep all their buffers.
        remembered = weakref.ref(leaf) if id(leaf) in _ORIGINALS else own
        _ORIGINALS[id(view)] = [remembered, *earlier]
        weakref.finalize(view, _ORIGINALS.pop, id(view))
        return [own, *earlier]

    def contiguous_originals(self) -> list[Array]:
        """Return those of the arrays that get a copy of each update which are contiguous."""
        originals = (array for name, array in self._aliases() if array is not self.views[name])
        return [array for array in originals if array.flags.c_contiguous or array.flags.f_contiguous]

    def put_views(self) -> None:
        """Put the views into the program's containers, in place of whatever is there."""
        tree.put_leaves(self._root, self.views)
        leaves = dict(tree.leaves_of(self._root))
        self._in_root = tuple(leaves.get(name) for name in self.views)  # a tuple at the top keeps its originals

    def adopt_changes(self) -> str:
        """Copy in what the program has assigned to its containers, or to a shared layer. Return a problem, or ""."""
        if self._shared:
            self._synchronize()
        self.has_adopted = False
        leaves = self.structure.leaves(self._root)
        if leaves and all(map(is_, leaves, self._in_root)):
            return self._conflict
        present = dict(tree.leaves_of(self._root, names=self.views))
        assigned = []
        for (name, view), previous in zip(self.views.items(), self._in_root, strict=True):
            array = present.get(name, previous)
            if array is not previous:
                if getattr(array, "shape", None) != view.shape:
                    return f"parameters[{name!r}] must keep its shape {view.shape}"
                assigned.append((view, like(view, array).copy()))  # it may be the view of another layer
        for view, values in assigned:
            view[...] = values
        self.has_adopted = bool(assigned)
        self.put_views()
        return self._conflict

    def note_originals(self) -> None:
        """Remember the values of the originals until the next `publish`, for `problem_if_written`."""
        self._noted = [
            (name, reference, _digest(original))
            for name, view in self.views.items()
            for reference in _ORIGINALS.get(id(view), ())
            if (original := reference()) is not None
        ]

    def problem_if_written(self) -> str:
        """Return a problem if the program has written to an original since `note_originals`, and not to its layer."""
        if not self._has_own_originals:
            return ""
        for name, reference, digest in self._noted:
            original = reference()
            if original is not None and _digest(original) != digest and _differs(original, self.views[name]):
                return (
                    f"the program has written to the array that it first gave as {name!r}, which is only a copy of the "
                    f"weights. Write through the dict or list instead, as in `parameters[{name!r}][...] = values`"
                )
        return ""

    def problem_if_dropped(self) -> str:
        """Return a problem if the program has let go of its weights since the last call, as `w = clip(w)` does."""
        was_kept = self._was_kept
        self._was_kept = self._is_kept() or (was_kept and (self._keeps_only_casts() or self._keeps_views()))
        if was_kept and not self._was_kept and not self._is_lent:
            return (
                "the program no longer has the container whose arrays the optimizer trains. Keep it, and replace the "
                "parameters by assigning into it: `parameters.update(new)` or `parameters[:] = new`"
            )
        return ""

    def _is_kept(self) -> bool:
        return sys.getrefcount(self._root) > 2  # this object's reference, and the argument's

    def _keeps_only_casts(self) -> bool:
        """Return whether the program has exchanged its container for the casts, as `w = optimizer.weights` does."""
        if self._casts is None or self._uses_both:
            return False
        return _reference_counts([self._casts()])[0] > 2  # the list's reference, and the optimizer's

    def _keeps_views(self) -> bool:
        """Return whether the program refers to each view, as after `w = dict(w)`. A state's references do not count."""
        entries = [*self._state_entries.values()]
        states = sum(count - 1 for count in _reference_counts(entries))
        # Apart from the states, a view is in `views` and in `_in_root`.
        return _keeps_leaves(self._root, dict.fromkeys(map(id, self.views.values()), states + 2))

    def publish(self) -> None:
        """Bring all that the program reads up to date with `weights.master`."""
        self._weights.refresh_all()
        self._noted.clear()
        if self._copies:
            self._copies = [originals for originals in self._copies if originals.update()]
        if self._stand_ins:
            self._update_stand_ins()
        if self._shared:
            self._synchronize()

    def _update_stand_ins(self) -> None:
        self._shown.clear()
        for name, reference in [*self._stand_ins.items()]:
            if (stand_in := reference()) is None:
                del self._stand_ins[name]
            else:
                stand_in[...] = self.views[name]

    def close(self) -> None:
        """Stop sharing layers with other optimizers."""
        _OPEN.discard(self)
        for layer in self._shared.values():
            del layer.names[self]
        self._shared.clear()

    def checksum(self, is_complete: bool) -> int:
        """Return a checksum of all weights, or of a few elements of each layer."""
        master = self._weights.master
        return zlib.crc32(on_host(master if is_complete else master.take(self._sampled)).data)

    @cached_property
    def _sampled(self) -> Array:
        layers = [layer for layer in self._weights.layers.values() if layer.size]
        places = [np.linspace(layer.start, layer.stop - 1, SAMPLED) for layer in layers]
        return like(self._weights.master, np.array(places, np.int64).ravel())

    # --- reading between two steps ---

    def present(self, name: str) -> Array:
        """Return the array that has a layer's value: its view, or what the program has assigned in its place."""
        if name in self._shared:
            self._synchronize()
        view = self.views[name]
        try:
            leaf = reduce(getitem, self._routes[name], self._root)
        except (LookupError, TypeError):  # a layer that has been removed keeps its value
            return view
        if leaf is self._in_root[self._weights.layers[name].number]:
            return view
        if getattr(leaf, "shape", None) != view.shape:
            raise ArgumentError(f"parameters[{name!r}] must keep its shape {view.shape}")
        return like(view, leaf).astype(view.dtype, copy=False)

    def containers(self) -> Any:
        """Return the program's own containers."""
        if self._shared:
            self._synchronize()
        self._is_lent |= not (self._was_kept or self._is_kept())
        return tree.shared_with(self._root, self.views)

    def make_casts(self) -> Any:
        """Return containers like the program's, which `cast` a layer whenever it is read."""
        casts = live.with_casts(self._root, self.cast)
        self._casts = None if isinstance(casts, tuple) else weakref.ref(casts)
        self._uses_both = False
        return casts

    def cast(self, name: str) -> Array:
        """Return a layer of `weights.compute`, after bringing it up to date."""
        self._uses_both = self._uses_both or self._is_kept()
        cast = self._cast_views[name]
        cast[...] = self.present(name)
        return cast

    @cached_property
    def _cast_views(self) -> dict[str, Array]:
        return views(self._weights.compute, {name: view.shape for name, view in self.views.items()})

    def with_present_entries(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return a state whose entries of the parameters have the `present` values whenever they are read."""
        self._state_entries[id(state[MISSED])] = state[MISSED]
        return live.LiveDict.of(state | {PARAMETERS + name: view for name, view in self.views.items()}, self._entry)

    def _entry(self, key: Any, stored: Any) -> Any:
        name = str(key).removeprefix(PARAMETERS)
        if name == key or name not in self.views:
            return stored
        view = self.views[name]
        stand_in = self._stand_ins[name]() if name in self._stand_ins else None
        if stored is not view and stored is not stand_in:
            return stored  # the program has replaced the entry
        if (values := self.present(name)) is view:
            return view
        # Not the assigned array itself: a restore fills an entry, and the entry must follow the later steps.
        if stand_in is None:
            stand_in = np.zeros_like(view)
            require_finite(stand_in)
            self._stand_ins[name] = weakref.ref(stand_in)
        if name not in self._shown or _differs(self._shown[name].values, values):
            stand_in[...] = values
            self._shown[name] = Shown(values.copy(), stand_in)
        return stand_in

    # --- two optimizers at once ---

    def _aliases(self) -> Iterator[tuple[str, Array]]:
        """Yield each array that holds one of the layers."""
        for name, view in self.views.items():
            for array in (view, *originals_of(view)):
                if array.size:
                    yield name, array

    def _share_with(self, other: BoundParameters) -> None:
        """Link the layers that an earlier optimizer has too."""
        other_by_address = {address_of(array): (name, array) for name, array in other._aliases()}
        common: dict[str, str] = {}
        has_views_of_other = False
        for name, array in self._aliases():
            if address_of(array) not in other_by_address:
                continue
            self._has_own_originals = other._has_own_originals = False
            other_name, other_array = other_by_address[address_of(array)]
            if (array.shape, array.strides) == (other_array.shape, other_array.strides):
                common[name] = other_name
                has_views_of_other |= other_array is other.views[other_name]
            else:
                other._conflict = (
                    f"{other_name!r} overlaps {name!r} of a later optimizer in another shape or order; pass the same "
                    "array to both"
                )
        is_twin = len(common) == len(self.views) == len(other.views) and not has_views_of_other
        if is_twin and other._is_read_through_its_root():
            if self._warns:
                logger.warning(
                    "hpcdist: two open optimizers got the same arrays in different containers, and each trains the "
                    "model in its own container. For one model, pass them one container; for two, copy the arrays"
                )
            return
        for name, other_name in common.items():
            if other_name not in other._shared:
                other._shared[other_name] = SharedLayer(other, other_name)
            self._shared[name] = other._shared[other_name]
            self._shared[name].names[self] = name

    def _is_read_through_its_root(self) -> bool:
        """Return whether the program has kept its container, and finds the views there."""
        has_views = all(map(is_, self._in_root, self.views.values()))
        return has_views and self._is_kept()

    def _synchronize(self) -> None:
        changed = {owner for layer in self._shared.values() for owner in layer.spread_change(self)}
        for owner in changed:
            owner._weights.refresh_all()
        self._shared = {name: layer for name, layer in self._shared.items() if len(layer.names) > 1}


class SharedLayer:
    """A layer of several open optimizers, each of which has its own copy. A change to any copy reaches all.

    Attributes:
        names: Its name in each of them.
    """

    def __init__(self, first: BoundParameters, name: str) -> None:
        self.names = weakref.WeakKeyDictionary({first: name})
        self._last_value = first.views[name].copy()

    def spread_change(self, caller: BoundParameters) -> list[BoundParameters]:
        """Copy a changed copy, the caller's first, to the others. Return their owners if there was one."""
        copies = {owner: owner.views[self.names[owner]] for owner in (caller, *self.names)}
        for source in copies.values():
            if not np.array_equal(source, self._last_value, equal_nan=True):
                for target in (self._last_value, *copies.values()):
                    target[...] = source
                return [*copies]
        return []


class Originals:
    """At most one array for each layer of `weights`, which gets a copy of each update."""

    def __init__(self, references: tuple[Reference, ...], weights: Weights) -> None:
        self._references = references
        self._master = weights.master
        self._layers = [*weights.layers.values()]
        self._shapes = tuple(layer.shape for layer in self._layers)
        self._tiles = tile_table(self._layers)
        self._loops = None if accelerator_of(self._master) else loops_for()
        self._is_on_gpu = is_on_gpu(self._master)
        self._bucket: Bucket | None = None  # the GPU arrays that one launch fills
        self._unbucketed: list[int] = []
        self._dead_count = -1  # the number of freed arrays when these two were chosen

    def update(self) -> bool:
        """Copy the parameters to the arrays, and return whether the program still has any of them."""
        arrays = tuple(map(call, self._references))
        if self._loops:
            remaining = self._loops.unpack_layers(self._tiles, arrays, self._shapes, self._master)
        elif self._is_on_gpu:
            remaining = self._unpack_on_gpu(arrays)
        else:
            remaining = self._tiles[:, LAYER].tolist()
        for number in remaining:
            layer = self._layers[number]
            if arrays[number] is None:
                self._tiles = self._tiles[self._tiles[:, LAYER] != number]
            else:
                arrays[number][...] = self._master[layer.start : layer.stop].reshape(layer.shape)
        return len(self._tiles) > 0

    def _unpack_on_gpu(self, arrays: tuple[Array, ...]) -> list[int]:
        """Fill the contiguous arrays of the parameters' dtype, and return the layers of the other arrays."""
        dead_count = sum(map(is_, arrays, repeat(None)))
        if dead_count != self._dead_count:
            self._dead_count = dead_count
            alive = {number: array for number, array in enumerate(arrays) if array is not None}
            dtype = self._master.dtype
            fitting = {
                number: array for number, array in alive.items() if array.flags.c_contiguous and array.dtype == dtype
            }
            starts = [self._layers[number].start for number in fitting]
            self._bucket = Bucket([*fitting.values()], starts=starts, borrowed=True) if fitting else None
            self._unbucketed = sorted(alive.keys() - fitting.keys())
            self._tiles = tile_table([self._layers[number] for number in alive])
        if self._bucket:
            self._bucket.unpack(self._master[: self._bucket.segments.count])
        return self._unbucketed


def _keeps_leaves(branch: Any, own_references: dict[int, int]) -> bool:
    """Return whether each leaf is a view that the program refers to, itself or through a container below `branch`.

    `own_references` has the number of hpcdist's references to each view, by its `id`.
    """
    children = [child for _, child in tree.children_of(branch) if child is not None]
    counts = _reference_counts(children)
    for child, count in zip(children, counts, strict=True):
        others = count - 2  # without those of `branch` and `children`
        if tree.is_branch(child):
            is_kept = others > 0 or _keeps_leaves(child, own_references)
        else:
            is_kept = id(child) in own_references and others > own_references[id(child)]
        if not is_kept:
            return False
    return True


def _reference_counts(objects: list[Any]) -> list[int]:
    """Return the number of references to each object, including that of the list."""
    return [count - 1 for count in map(sys.getrefcount, objects)]  # `map` has one during each call


def _differs(original: Array, view: Array) -> bool:
    if original is None:
        return False
    values = view.astype(original.dtype, copy=False)
    return not ((original == values) | (np.isnan(original) & np.isnan(values))).all()


def _digest(array: Array) -> int:
    return xxh3_64_intdigest(on_host(array).ravel("K").view(np.uint8).data)


def _constant(array: Array) -> Reference:
    """Return a strong reference. Like a weak one, and unlike a lambda, it runs no Python code when called."""
    return repeat(array).__next__
