"""Select test cases: `make test` runs a covering subset of the parameter matrix, `make test-full` all of it.

`@pytest.mark.paired` above several `parametrize` marks keeps a small set of combinations that covers every value of
every axis. `paired(times=3)` covers each value three times, with different values on the other axes where possible.
HPCDIST_TEST_MATRIX=full runs all combinations.

HPCDIST_TEST_MATRIX=every_size:N, used with N ranks, runs only the tests marked `every_size`, whose behaviour depends on
the world size. They are paired as well. The world size counts as another axis: each case runs at one world size.

With `@pytest.mark.sampled`, CI runs a third of a test's cases and the others are marked `soak`.
"""

import os
from collections import Counter, defaultdict
from zlib import crc32

import pytest

MATRIX, _, RANKS = os.environ.get("HPCDIST_TEST_MATRIX", "").partition(":")
NUMBERS = ("1", "2", "4", "5", "8")
ONCE = "tests/gpu/"  # cover each value only once here: the same cases run more often on host buffers
# These count as `long`, so that `make test` stays short: the side tools, and a few slow files.
LONG = (
    *(f"tests/unit/{name}/" for name in ("analyze", "bench", "planner", "simulate")),
    *(f"tests/unit/{name}/" for name in ("asynchrony", "controller", "faults", "graph", "parallel")),
    *(f"tests/unit/test_{name}" for name in ("full_nodes", "large_jobs")),
    *(f"tests/crash/test_{name}" for name in ("killed_replicas", "membership")),
    *(f"tests/jobs/test_{name}" for name in ("controller", "dropin", "islands")),
    *(f"tests/mpi/test_{name}" for name in ("asynchronous", "controller", "dropin", "experts", "graphs")),
    *(f"tests/mpi/test_{name}" for name in ("combined_features", "mesh", "pipeline")),
    *(f"tests/mpi/test_{name}" for name in ("sweep_runs", "train_reports", "validation")),
)
WHOLE = MATRIX == "full"
SELECTED = MATRIX == "every_size"


@pytest.hookimpl(tryfirst=True)  # before `-m "not long"` deselects tests
def pytest_collection_modifyitems(config, items):
    if WHOLE:
        return
    dropped = {item for item in items if SELECTED and not item.get_closest_marker("every_size")}
    combinations = defaultdict(list)
    for item in items:
        if item.get_closest_marker("paired"):
            combinations[item.nodeid.partition("[")[0]].append(item)
    dropped.update(item for cases in combinations.values() for item in set(cases) - _paired(cases))
    if SELECTED and RANKS in NUMBERS:
        left = [item for item in items if item not in dropped]
        dropped.update(item for item, turn in _turns(left, len(NUMBERS)) if turn != NUMBERS.index(RANKS))
    if dropped:
        config.hook.pytest_deselected(items=[item for item in items if item in dropped])
        items[:] = [item for item in items if item not in dropped]
    if SELECTED:
        return
    for item in items:
        if item.nodeid.startswith(LONG):
            item.add_marker("long")
    for item, turn in _turns([item for item in items if item.get_closest_marker("sampled")], 3):
        if turn:
            item.add_marker("soak")


def _turns(items, count):
    """Yield (item, slot below `count`), round-robin over each test's cases from a slot that depends on its name."""
    seen = Counter()
    for item in items:
        test = item.nodeid.partition("[")[0]
        yield item, (crc32(test.encode()) + seen[test]) % count
        seen[test] += 1


def _paired(cases):
    """Select cases of one test greedily: always take the case that covers the most values still needed."""
    times = 1 if cases[0].nodeid.startswith(ONCE) else cases[0].get_closest_marker("paired").kwargs.get("times", 1)
    shows = {case: {(axis, id(value)) for axis, value in case.callspec.params.items()} for case in cases}
    available = Counter(value for values in shows.values() for value in values)
    missing = {value: min(times, count) for value, count in available.items()}
    left = list(cases)
    while any(missing.values()):
        best = max(left, key=lambda case: sum(missing[value] > 0 for value in shows[case]))
        left.remove(best)
        for value in shows[best]:
            missing[value] = max(0, missing[value] - 1)
    return set(cases) - set(left)
