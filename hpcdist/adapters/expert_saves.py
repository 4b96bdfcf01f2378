"""Notice a save of `ShardedExperts` that lacks the experts of other ranks."""

from __future__ import annotations

import inspect
import linecache
import os
import re
import threading
from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from pathlib import Path
from traceback import walk_stack
from types import FrameType
from typing import Any

import torch
from mpi4py import MPI
from torch import Tensor

from hpcdist.checkpoint.shards import WHOLE_SHAPE
from hpcdist.errors import ArgumentError
from hpcdist.mpi.comm_cache import ranks_in
from hpcdist.mpi.network import BOOT_ID
from hpcdist.mpi.out_of_band import OUT_OF_BAND
from hpcdist.mpi.world import before_finalize
from hpcdist.util.host.mounts import mount_of
from hpcdist.util.shutdown import fail_at_exit

HOW_TO_SAVE = (
    'Save with hpcdist.Run("out", model=ddp, optimizer=optimizer), from which `hpcdist checkpoint export out model.pt` '
    "writes the whole state dict"
)
SAVED_ALONE = (
    "rank {} has saved a state_dict(), which has only its own experts, but rank {} has saved none. " + HOW_TO_SAVE
)
SAME_FILE = (
    "ranks {} and {} have both saved a state_dict() to {}, so that file lacks the experts of at least one of them. "
    + HOW_TO_SAVE
)
SAVED = "rank {} has saved experts"
WROTE = "rank {} has written {}"
COPYING = ("clone", "detach", "contiguous", "cpu", "cuda", "to", "float", "half", "bfloat16")
DUMP = re.compile(r"(pickle|pkl|joblib|dill)\.dump\(")  # to a file, unlike the pickling for a message
CLUSTER_FILE_SYSTEMS = ("gpfs", "beegfs")  # shared, although their mounts name no server
# For the check at exit, as world ranks: those that must learn of this rank's save, and those that must have saved too.
_WATCHING_RANKS: set[int] = set()
_AWAITED_RANKS: set[int] = set()
_SAVES_WITH_FILES: set[Saves] = set()


class Saves:
    """A rank's saves of one layer. The ranks compare them later, because each may write a file of its own.

    Attributes:
        has_own: Whether it has pickled any entry of a state dict.
        has_gaps: Whether it has saved an empty entry for another rank's trained parameter.
        files: The `_identity` of each file with such an entry since the last comparison, by its path.
    """

    has_own = False
    has_gaps = False

    def __init__(self, comm: MPI.Intracomm, experts: int) -> None:
        self.files: dict[str, str] = {}
        ranks = ranks_in(MPI.COMM_WORLD, comm)
        self._before = ranks[comm.rank - 1]
        self._after = ranks[(comm.rank + 1) % comm.size]
        self._is_checked = experts >= comm.size  # a rank without experts need not save
        _watch_exit()

    def watch(self, parameters: Iterable[tuple[str, Tensor]], state: dict[str, Any], prefix: str) -> None:
        """Refuse `save_pretrained` if it would lose experts, and tag the layer's entries for `torch.save`."""
        savers = _callers("save_pretrained").keys() & {"transformers", "diffusers", "huggingface_hub", "peft"}
        for name, parameter in parameters:
            key = prefix + name
            is_missing = parameter.shape != getattr(parameter, WHOLE_SHAPE, parameter.shape)
            if is_missing and savers and (parameter.requires_grad or savers != {"peft"}):  # PEFT omits frozen weights
                raise ArgumentError(
                    f"save_pretrained would write {key} as an empty tensor, because another rank has that expert. "
                    f"{HOW_TO_SAVE}, or call `save` of jobscripts/torch_moe.py on all ranks"
                )
            if type(state.get(key)) is Tensor:
                is_gap = is_missing and parameter.requires_grad
                if is_gap:
                    state[key] = state[key].as_subclass(_Gap)
                vars(state[key])["_hpcdist_tag"] = _Tag(self, is_gap)

    def note(self, is_gap: bool) -> None:
        """Note that an entry has been pickled."""
        self.has_own = True
        self.has_gaps |= is_gap
        _WATCHING_RANKS.add(self._before)
        if is_gap and self._is_checked:
            _AWAITED_RANKS.add(self._after)

    def note_file(self, file: object) -> None:
        """Note that an empty entry is being saved to `file`, which is a path or a file object."""
        name = file if isinstance(file, str | os.PathLike) else getattr(file, "name", None)
        if isinstance(name, str | os.PathLike) and (path := os.path.abspath(name)) not in self.files:
            self.files[path] = _identity(Path(path))
            _SAVES_WITH_FILES.add(self)

    def announcements(self) -> set[tuple[str, int]]:
        """Return an event for each file, with the world rank that compares it with its own files at exit."""
        return {(WROTE.format(MPI.COMM_WORLD.rank, identity), self._before) for identity in self.files.values()}

    def problem_with_files(self) -> str:
        """Return a problem if the next rank has announced one of this rank's files, or ""."""
        for path, identity in self.files.items():
            if identity and OUT_OF_BAND.was_announced(WROTE.format(self._after, identity)):
                return SAME_FILE.format(MPI.COMM_WORLD.rank, self._after, path)
        return ""


def refuse_incomplete_saves(gaps: Sequence[bool], saved: Sequence[bool], files: Sequence[Mapping[str, str]]) -> None:
    """Raise if a save has lost experts. The arguments are the attributes of `Saves`, by rank."""
    writers: dict[str, int] = {}
    for rank, rank_files in enumerate(files):
        for path, identity in rank_files.items():
            if identity and (writer := writers.setdefault(identity, rank)) != rank:
                _SAVES_WITH_FILES.clear()  # the program has been told
                raise ArgumentError(SAME_FILE.format(writer, rank, path))
    if any(gaps) and not all(saved):
        _AWAITED_RANKS.clear()  # the program has been told
        raise ArgumentError(SAVED_ALONE.format(gaps.index(True), saved.index(False)))


def _identity(path: Path) -> str:
    """Return a text that two ranks have in common only if they mean the same regular file, or "" if that is unknown."""
    try:
        path = path.resolve()
        status = path.parent.stat()  # the file may have yet to be created
        mount = mount_of(path)
        if mount.server or mount.kind in CLUSTER_FILE_SYSTEMS:
            file_system = f"{mount.kind} {mount.server}"
        else:
            file_system = f"{BOOT_ID.read_text(encoding='ascii').strip()} {status.st_dev}"
    except OSError:
        return ""
    return f"{path} {status.st_ino} {file_system}" if path.is_file() or not path.exists() else ""


@cache
def _watch_exit() -> None:
    before_finalize(_fail_if_saved_alone)


def _fail_if_saved_alone() -> None:
    """Fail the job if this rank has saved only its own experts, and the next rank has saved none, or to that file."""
    for event, rank in {event for saves in _SAVES_WITH_FILES for event in saves.announcements()}:
        OUT_OF_BAND.announce(event, rank)  # before `SAVED`, which ends that rank's wait
    while _WATCHING_RANKS:
        OUT_OF_BAND.announce(SAVED.format(MPI.COMM_WORLD.rank), _WATCHING_RANKS.pop())
    while _AWAITED_RANKS:
        if OUT_OF_BAND.has_ended_without(SAVED.format(rank := _AWAITED_RANKS.pop()), rank):
            fail_at_exit(SAVED_ALONE.format(MPI.COMM_WORLD.rank, rank))
    if problem := next(filter(None, map(Saves.problem_with_files, _SAVES_WITH_FILES)), ""):
        fail_at_exit(problem)
    _SAVES_WITH_FILES.clear()


class _Tag:
    """An attribute of a state dict's tensor that notes when the tensor is pickled."""

    def __init__(self, saves: Saves, is_gap: bool) -> None:
        self._saves = saves
        self._is_gap = is_gap

    def __deepcopy__(self, memo: dict[int, Any]) -> _Tag:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        if self._is_gap and (frame := _callers("save").get("torch")):
            self.note(frame.f_locals.get("f"))
        elif self._is_gap and _is_in_dump():
            self.note(file=None)
        else:
            self._saves.note(is_gap=False)
        return OrderedDict, ()  # which `weights_only` accepts

    def note(self, file: object) -> None:
        """Note that the empty entry is being saved to `file`."""
        # With saves in the background, the other ranks' threads may only be late.
        self._saves.note(threading.current_thread() is threading.main_thread())
        self._saves.note_file(file)


class _Gap(Tensor):
    """The empty entry for another rank's expert. Its copies keep its `_Tag`, and it is pickled as a plain tensor."""

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        with torch._C.DisableTorchFunctionSubclass():
            result = func(*args, **kwargs or {})
        name = getattr(func, "__name__", "") if args and type(args[0]) is cls else ""
        if name == "is_contiguous" and (frame := _callers("save_file").get("safetensors")):  # it does not pickle
            args[0]._hpcdist_tag.note(frame.f_locals.get("filename"))
        if name == "size":
            _refuse_distributed_checkpoint()
        return _with_attributes(result, cls, args[0]) if name in COPYING and type(result) is Tensor else result

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        return self.clone()

    def __reduce_ex__(self, protocol: Any) -> Any:
        return _with_attributes(self, Tensor, self).__reduce_ex__(protocol)


def _refuse_distributed_checkpoint() -> None:
    """Raise within a save of `torch.distributed.checkpoint`, which takes plain tensors for replicas and writes one."""
    frames = (_callers(function).get("torch") for function in ("save", "async_save"))
    if any(frame and frame.f_globals["__name__"].startswith("torch.distributed.checkpoint") for frame in frames):
        raise ArgumentError(
            f"torch.distributed.checkpoint would write the experts of other ranks as empty tensors. {HOW_TO_SAVE}"
        )


def _with_attributes(tensor: Tensor, kind: type[Tensor], source: Tensor) -> Tensor:
    converted = tensor.as_subclass(kind)
    vars(converted).update(vars(source))
    return converted


def _is_in_dump() -> bool:
    """Return whether a line on the call stack has `pickle.dump`, which is written in C and has no frame of its own."""
    stack = walk_stack(inspect.currentframe())
    return any(DUMP.search(linecache.getline(frame.f_code.co_filename, line or 0)) for frame, line in stack)


def _callers(function: str) -> dict[str, FrameType]:
    """Return the innermost frame of each package whose function of this name is on the call stack."""
    frames = [frame for frame, _ in walk_stack(inspect.currentframe()) if frame.f_code.co_name == function]
    return {frame.f_globals.get("__name__", "").partition(".")[0]: frame for frame in reversed(frames)}
