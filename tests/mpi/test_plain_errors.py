"""The errors of `train` and `evaluate` are one line, and name ranks only if the others did not fail alike."""

import pytest

from hpcdist.errors import SettingError
from hpcdist.mpi.collective_errors import agree, on_all, on_root
from hpcdist.train.command import run_on_all_ranks
from hpcdist.train.settings.config import ConfigError

pytestmark = pytest.mark.mpi


def fail(error):
    raise error


CASES = {
    "all": (lambda comm: on_all(comm, lambda: fail(ValueError("bad\n  data"))), 1, "bad data"),
    "root": (lambda comm: on_root(comm, lambda: fail(OSError("no file"))), 1, "no file"),
    "one": (lambda comm: on_all(comm, lambda: comm.rank == 1 and fail(OSError("disk full"))), 1, "rank 1: disk full"),
    "agree": (lambda comm: agree(comm, False, "differs"), 1, "differs"),
    "terse": (lambda comm: on_all(comm, lambda: {}["label"]), 1, "KeyError: 'label'"),
    "setting": (lambda comm: on_root(comm, lambda: fail(ConfigError("too many stages"))), 2, "too many stages"),
    "flag": (lambda comm: on_all(comm, lambda: fail(SettingError("--pp is wrong"))), 2, "--pp is wrong"),
}


@pytest.mark.parametrize(("work", "code", "line"), CASES.values(), ids=CASES)
@pytest.mark.mpi(min_size=2)
def test_error_is_one_plain_line(comm, capsys, monkeypatch, work, code, line):
    monkeypatch.setattr("hpcdist.mpi.world.world", lambda: comm)
    with pytest.raises(SystemExit) as ended:
        run_on_all_ranks(work)
    assert (ended.value.code, capsys.readouterr().err) == (code, "" if comm.rank else f"Error: {line}\n")
