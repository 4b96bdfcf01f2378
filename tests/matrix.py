"""How much of a matrix of cases is run: `make test` pairs what `make test-full` crosses.

`@pytest.mark.paired` above several `parametrize` keeps as few of their combinations as show every value of every axis,
`paired(times=3)` three times and, as far as there are, beside other values of the other axes. In the whole matrix,
HPCDIST_TEST_MATRIX=full, all combinations are run.

With HPCDIST_TEST_MATRIX=every_size:N, for N ranks, only tests that are marked `every_size` are run, paired: those of
several ranks for which it matters how many there are. That is an axis, too: each case comes on one number of ranks.

`@pytest.mark.sampled`: CI runs a third of each test's cases; the others are marked `soak`.
"""

import os
from collections import Counter, defaultdict
from zlib import crc32

import pytest

MATRIX, _, RANKS = os.environ.get("HPCDIST_TEST_MATRIX", "").partition(":")
NUMBERS = ("1", "2", "4", "5", "8")
ONCE = "tests/device/"  # where tests are run that host buffers have passed more often
WHOLE = MATRIX == "full"
SELECTED = MATRIX == "every_size"


@pytest.hookimpl(tryfirst=True)  # before `-m "not long"` chooses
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
    for item, turn in _turns([item for item in items if item.get_closest_marker("sampled")], 3):
        if turn:
            item.add_marker("soak")


def _turns(items, count):
    """Each with a number below `count`: the cases of a test take turns, and tests begin with different ones."""
    seen = Counter()
    for item in items:
        test = item.nodeid.partition("[")[0]
        yield item, (crc32(test.encode()) + seen[test]) % count
        seen[test] += 1


def _paired(cases):
    """Of one test's combinations, each in turn that shows the most of what has been shown too seldom."""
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
