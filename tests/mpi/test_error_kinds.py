"""Errors keep their kind across ranks, and their wording decides neither the exit code nor the blame."""

from __future__ import annotations

import errno
import pickle
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from mpi4py import MPI

from hpcdist import AgreedError, ArgumentError, DivergedError, StorageError
from hpcdist.checkpoint import Store, require_finite, saving
from hpcdist.checkpoint.reader import UnreadableCheckpoint
from hpcdist.errors import AgreedSettingError, SettingError, WaitStoppedError
from hpcdist.mpi.collective_errors import Failure, on_all, on_root, raise_together
from hpcdist.schedule.verify import StepError
from hpcdist.train import command
from hpcdist.util.stop_request import ENDED_WAIT

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
LAST = COMM.size - 1
MISLEADING = f"--x [Errno 5] UnreadableCheckpoint {ENDED_WAIT} <-- here"
DATA = """
import numpy as np

class Samples:
    classes = 2

    def __len__(self):
        return 200

    def __getitem__(self, index):
        if index == {index}:
            raise {error}
        return np.full(4, index / 200, np.float32), index % 2

def make():
    return Samples(), [(np.zeros(4, np.float32), index % 2) for index in range(8)]
"""


def failing(error: Exception, rank: int | None = None) -> Callable[[], None]:
    def action() -> None:
        if rank in (None, COMM.rank):
            raise error

    return action


@pytest.fixture
def causes(monkeypatch: pytest.MonkeyPatch) -> list[tuple[list[int], bool]]:
    """Collect the blamed ranks that rank 0 reports, and whether it expects the error to recur."""
    reports: list[tuple[list[int], bool]] = []
    monkeypatch.setattr(command, "report_cause", lambda ranks, recurs: reports.append(([*ranks], recurs)))
    return reports


@pytest.mark.parametrize(
    ("error", "kind", "number"),
    [
        (DivergedError("NaN"), DivergedError, None),
        (WaitStoppedError("stop"), WaitStoppedError, None),
        (OSError(errno.ENOSPC, "full"), StorageError, errno.ENOSPC),
        (OSError(errno.EACCES, "denied", "file"), StorageError, errno.EACCES),
        (UnreadableCheckpoint(Path("step"), "pruned"), StorageError, None),
        (OSError(errno.ECONNREFUSED, "refused"), AgreedError, None),
        (OSError(MISLEADING), AgreedError, None),
        (ValueError("training diverged"), AgreedError, None),
    ],
)
def test_kind_reaches_all_ranks(error: Exception, kind: type[AgreedError], number: int | None) -> None:
    for call in (
        lambda: on_all(COMM, failing(error, LAST)),
        lambda: on_root(COMM, failing(error)),
        lambda: on_all(COMM, lambda: on_all(MPI.COMM_SELF, failing(error, LAST))),
    ):
        with pytest.raises(AgreedError) as raised:
            call()
        for agreed in (raised.value, pickle.loads(pickle.dumps(raised.value))):
            assert (type(agreed), getattr(agreed, "errno", None)) == (kind, number)


@pytest.mark.parametrize("other", [Failure.of(OSError(errno.EIO, "lost")), Failure.of(KeyError()), "text", ""])
def test_divergence_hides_no_other_failure(other: str) -> None:
    with pytest.raises(AgreedError) as raised:
        on_all(COMM, lambda: raise_together([Failure.of(DivergedError("NaN")), None, other]))
    assert type(raised.value) is type(raised.value.__cause__) is AgreedError


def test_requested_class_is_kept() -> None:
    with pytest.raises(ArgumentError):
        raise_together([Failure.of(OSError(errno.EIO, "lost"))], ArgumentError)


def test_save_tells_divergence_from_a_failed_write(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    values = np.full(4, np.nan)
    require_finite(values)
    monkeypatch.setattr(saving, "write_part", lambda *_: failing(OSError(errno.EFBIG, "too large"))())
    with Store(COMM, shared) as store:
        with pytest.raises(DivergedError):
            store.save(1, {"values": values}, {})
        with pytest.raises(StorageError) as raised:
            store.save(2, {"values": np.zeros(4)}, {}, wait=True)
    assert raised.value.errno == errno.EFBIG


@pytest.mark.parametrize(
    ("error", "code", "is_blamed"),
    [
        (ValueError(MISLEADING), 1, True),
        (OSError(errno.ENOENT, "missing", MISLEADING), 1, True),
        (type("ConfigError", (ValueError,), {})("the user's class"), 1, True),
        (SettingError("any wording"), 2, True),
        (AgreedSettingError("any wording"), 2, True),
        (OSError(errno.ESTALE, "stale"), 1, False),
        (UnreadableCheckpoint(Path("step"), "pruned"), 1, False),
    ],
)
def test_kind_decides_exit_code_and_blame(error: Exception, code: int, is_blamed: bool, causes: list) -> None:
    with pytest.raises(SystemExit) as ended:
        command.run_on_all_ranks(lambda comm: on_all(comm, failing(error)))
    assert ended.value.code == code
    assert COMM.bcast(causes) == [([*range(COMM.size)] if is_blamed else [], is_blamed)]


@pytest.mark.parametrize(("kind", "lines"), [(StepError, 2), (ValueError, 1)])
def test_only_a_schedule_keeps_its_lines(kind: type[Exception], lines: int, capsys: pytest.CaptureFixture) -> None:
    with pytest.raises(SystemExit):
        command.run_on_all_ranks(lambda comm: on_all(comm, failing(kind("wrong\n0: 0->1 c0   <-- here"))))
    assert COMM.bcast(capsys.readouterr().err).count("\n") == lines


@pytest.mark.parametrize("flags", [["--data-workers", "0"], ["--data-workers", "1"]])
@pytest.mark.parametrize("index", [0, 151], ids=["at the start", "in a step"])
@pytest.mark.parametrize(("error", "is_blamed"), [(f"ValueError({MISLEADING!r})", True), ("OSError(5, 'x')", False)])
def test_error_of_a_data_set(
    error: str,
    is_blamed: bool,
    index: int,
    flags: list[str],
    causes: list,
    shared: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("HPCDIST_STORAGE_TIMEOUT", "0")
    file = shared / "samples.py"
    on_root(COMM, lambda: file.write_text(DATA.format(index=index, error=error)))
    with pytest.raises(SystemExit) as ended:
        command.train.main(["--data", f"{file}:make", "--out", str(shared / "out"), "--batch", "12", *flags])
    assert ended.value.code == 1
    [(ranks, recurs)] = COMM.bcast(causes)
    assert recurs == is_blamed
    if index:
        assert len(ranks) == is_blamed
