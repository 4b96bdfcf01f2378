"""Tests of test case selection: few cases, but every value of every axis is covered as often as requested."""

import re
from collections import Counter
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from support import main_job, matrix, sample


class Case:
    """A test item with a value on each of several axes."""

    def __init__(self, nodeid, params, **paired):
        self.nodeid, self.callspec = nodeid, SimpleNamespace(params=params)
        self.markers = {"paired": SimpleNamespace(kwargs=paired)}

    def get_closest_marker(self, name):
        return self.markers.get(name)

    def iter_markers(self, name):
        return [self.markers[name]] if name in self.markers else []

    def add_marker(self, name):
        self.markers[name] = getattr(pytest.mark, name)


def cases(name, lengths, **paired):
    axes = [range(length) for length in lengths]
    return [Case(f"{name}[{params}]", dict(enumerate(params)), **paired) for params in product(*axes)]


@pytest.mark.parametrize(
    ("lengths", "times", "count"), [((6, 5), 1, 6), ((6, 5), 2, 12), ((9, 6, 5), 1, 9), ((4,), 3, 4)]
)
def test_pairing_covers_every_value_as_often_as_requested_with_the_fewest_cases(lengths, times, count):
    left = matrix.pair(cases("test", lengths, times=times))
    shown = Counter(value for case in left for value in case.callspec.params.items())
    assert len(left) == count
    for axis, length in enumerate(lengths):
        for value in range(length):
            assert shown[axis, value] >= min(times, len(left) if len(lengths) > 1 else 1)


def test_pairing_is_per_test_and_preserves_order():
    items = [*cases("one", (3, 2)), *cases("other", (2, 2))]
    left = matrix.pair(items)
    assert [case.nodeid.partition("[")[0] for case in left] == ["one"] * 3 + ["other"] * 2
    assert left == [item for item in items if item in left]


def test_full_matrix_keeps_all_cases(monkeypatch):
    monkeypatch.setattr(matrix, "WHOLE", True)
    items = cases("test", (6, 5))
    matrix.pytest_collection_modifyitems(Mock(getoption=lambda *_: False), items)
    assert len(items) == 30


@pytest.mark.parametrize(
    ("mark", "usual", "declared"),
    [
        (pytest.mark.mpi, [1, 2, 3, 4], []),
        (pytest.mark.mpi(min_size=3), [3, 4], []),
        (pytest.mark.ranks(2, 4), [2, 4], [2, 4]),
        (pytest.mark.extra_ranks(2, 4), [1, 2, 3, 4], [2, 4]),
    ],
)
def test_marks_decide_the_rank_counts(mark, usual, declared):
    case = Case("test", {})
    case.markers[mark.name] = mark
    assert [size for size in range(1, 5) if matrix.runs_on(case, size, only_declared=False)] == usual
    assert [size for size in range(1, 5) if matrix.runs_on(case, size, only_declared=True)] == declared


@pytest.mark.parametrize(
    ("test", "is_marked", "samples"),
    [
        ("tests/mpi/test_store.py::test[{}]", False, 6),
        ("tests/mpi/test_store.py::test[{}]", True, 1),
        ("tests/mpi/test_store.py::test[{}-binary_blocks]", True, 6),
        ("tests/mpi/test_store.py::test[{}-sparing]", True, 1),
        ("tests/mpi/test_pipelined_blocks.py::test[{}]", False, 6),
        ("tests/mpi/test_graphs.py::test[{}]", False, 1),
        ("tests/mpi/test_graphs.py::test[{}]", True, 1),
    ],
)
def test_the_main_path_is_in_every_sample_and_each_other_case_in_one(monkeypatch, test, is_marked, samples):
    runs = Counter()
    for name in sample.SAMPLES:
        monkeypatch.setattr(sample, "SAMPLE", name)
        items = [Case(test.format(number), {}) for number in range(7)]
        if is_marked:
            for case in items:
                case.add_marker("sampled")
        matrix.mark_tiers(items)
        runs.update(case.nodeid for case in items if "soak" not in case.markers)
    assert runs == {case.nodeid: samples for case in items}


def test_the_listed_files_exist():
    root = Path(__file__).parents[2]
    listed = [name.partition("::")[0] for name in (*sample.SAMPLED_FILES, *main_job.LISTED)]
    assert [name for name in listed if not (root / name).exists()] == []


def test_no_test_skips_itself_because_of_the_world_size():
    """`make check-targets` cannot see such a skip. Use the marks `ranks` or `mpi(min_size=N)`."""
    size = r"\b(SIZE|(comm|COMM|\w*WORLD)\.size)\b"
    skip = re.compile(rf"skipif\(\s*.*{size}|if .*{size}.*:\s+pytest\.skip")
    assert [file for file in Path(__file__).parents[1].rglob("*.py") if skip.search(file.read_text())] == []
