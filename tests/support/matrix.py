"""Select test cases: CI runs a covering subset of the parameter matrix, `make test-full` all of it.

`@pytest.mark.paired` above several `parametrize` marks keeps a small set of combinations that covers every value of
every axis. `paired(times=3)` covers each value three times, with different values on the other axes where possible.
HPCDIST_TEST_MATRIX=full runs all combinations.

A multi-rank test runs on its suite's usual number of ranks. `extra_ranks(1, 7)` adds rank counts, and `ranks(6, 7)`
allows only these. HPCDIST_TEST_MATRIX=declared runs only the tests that name the world size in one of the two marks.
"""

import os
from collections import Counter, defaultdict

import pytest

from hpcdist.util.launcher_variables import is_interactive_step, started
from support.main_job import ON_ONE_PROCESS, ON_RANKS, is_main
from support.sample import mark_other_samples

MATRIX = os.environ.get("HPCDIST_TEST_MATRIX", "")
ONCE = "tests/gpu/"  # cover each value only once here: the same cases run more often on host buffers
WHOLE = MATRIX == "full"
SELECTED = MATRIX == "declared"


def select_usual_tests(config):
    """Make `pytest` without a path run the tests of `make test`: those for one process, or with --with-mpi the rest."""
    has_mpi = config.getoption("--with-mpi", False)
    if not has_mpi and (launch := started(os.environ)) and launch.processes > 1 and not is_interactive_step(os.environ):
        raise pytest.UsageError(f"under {launch.launcher}, run `python -m pytest --with-mpi`")
    if config.args_source is not pytest.Config.ArgsSource.ARGS and config.invocation_params.dir == config.rootpath:
        config.args = [*(ON_RANKS if has_mpi else ON_ONE_PROCESS)]
        config.option.markexpr = config.option.markexpr or ("" if WHOLE else "main")


@pytest.hookimpl(tryfirst=True)  # before `-m` deselects tests
def pytest_collection_modifyitems(config, items):
    kept = list(items)
    if not WHOLE:
        kept = pair(kept)
        mark_tiers(kept)
    if config.getoption("--with-mpi", False):
        from mpi4py import MPI

        kept = [item for item in kept if runs_on(item, MPI.COMM_WORLD.size, SELECTED)]
    config.hook.pytest_deselected(items=list(set(items) - set(kept)))
    items[:] = kept


def declared_ranks(item):
    """Return the rank counts that a case names. `ranks` overrides `extra_ranks`."""
    mark = item.get_closest_marker("ranks") or item.get_closest_marker("extra_ranks")
    return mark.args if mark else ()


def runs_on(item, size, only_declared):
    """Return whether a case belongs in a run on `size` ranks."""
    if size > 1 and not any(map(item.get_closest_marker, ("mpi", "gpu_sample", "ranks", "extra_ranks"))):
        return False  # it is for one process, and may start a launcher of its own
    if any(size < mark.kwargs.get("min_size", 1) for mark in item.iter_markers("mpi")):
        return False
    if only_declared or item.get_closest_marker("ranks"):
        return size in declared_ranks(item)
    return True


def pair(items):
    """Return `items` without the combinations that tests marked `paired` do not need."""
    combinations = defaultdict(list)
    for item in items:
        if item.get_closest_marker("paired"):
            combinations[item.nodeid.partition("[")[0]].append(item)
    dropped = {item for cases in combinations.values() for item in set(cases) - _paired(cases)}
    return [item for item in items if item not in dropped]


def mark_tiers(items):
    """Add the marks `soak` and `main`, which follow from sampling and from the list of the main job."""
    mark_other_samples(items)
    for item in filter(is_main, items):
        item.add_marker("main")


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
