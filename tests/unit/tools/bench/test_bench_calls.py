"""`hpcdist bench calls` on one rank, and its choice of the fastest library."""

import numpy as np
import pytest
from click.testing import CliRunner
from mpi4py import MPI

import hpcdist
from hpcdist.cli.main import main
from hpcdist.errors import AgreedError
from hpcdist.tools.bench import calls
from hpcdist.tools.bench.harness import c_loop
from hpcdist.tools.bench.harness.report import ABOUT, Stored, ratio


@pytest.fixture
def rows(monkeypatch):
    """Return the rows of a job without a compiler, which are measured as they are read."""
    monkeypatch.setenv("CC", "no-such-compiler")
    c_loop.compiled.cache_clear()
    monkeypatch.setattr(calls, "paired", lambda comm, cases, **_: dict.fromkeys(cases, np.ones(1)))
    return calls.rows(MPI.COMM_SELF, calls.Settings([64], rounds=1, seconds=0))


def test_without_a_compiler_only_the_c_loop_is_left_out(rows):
    note, *measured = rows
    assert "no library was called from C" in note[ABOUT]
    assert [row["call"].removeprefix("allreduce, ") for row in measured] == [*calls.PATTERNS, *calls.COLLECTIVES]


@pytest.mark.parametrize(("name", "message"), [("allreduce", "hpcdist .* wrong sum"), ("bcast", "bcast differs")])
def test_a_wrong_element_fails_the_job(rows, monkeypatch, name, message):
    monkeypatch.setattr(hpcdist, name, lambda comm, x: x[-1:].fill(0))
    with pytest.raises(AgreedError, match=message):
        list(rows)


def test_the_fastest_library_is_the_least_favourable_one_from_c():
    def measured(small, large):
        ratios = [(calls.FROM_C, "small", small), (calls.FROM_C, "large", large), ("bcast", "small", 9)]
        return [{"call": call, "size": size, "ratio": ratio([value])} for call, size, value in ratios]

    rows = calls.fastest({"a": measured(0.9, 0.3), "b": measured(0.5, 0.6), "missing": []})
    assert [(row["fastest"], row["ratio"]["median"]) for row in rows] == [("a", 0.9), ("b", 0.6)]


def test_missing_libraries_fail_the_command(tmp_path):
    places = ["--environments", str(tmp_path), "--torch", str(tmp_path / "python"), "--out", str(tmp_path)]
    assert CliRunner().invoke(main, ["bench", "calls", *places]).exit_code == 1
    sections = Stored.read(tmp_path / "bench.json").sections
    assert sum("does not exist" in section.failure for section in sections.values()) == 2 * 4
