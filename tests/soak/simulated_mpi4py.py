"""Run mpi4py's own tests on three of the simulated ranks of `hpcdist verify`. Each must pass or get no verdict.

    python -m soak.simulated_mpi4py [PATTERN ...] [--source DIR]

The tests come from the source package of the installed mpi4py. To keep the run short, they use NumPy arrays of two
types, derive datatypes from three, and are not repeated on `COMM_SELF` and on duplicated communicators.
"""

import argparse
import importlib
import os
import re
import sys
import tempfile
import unittest
from collections import Counter
from functools import partial
from pathlib import Path

from hpcdist.functions.simulated import modules
from hpcdist.functions.simulated.world import Limits, NoVerdictError, World
from soak.outside_suites import download

RANKS = 3
TYPECODES = "if"
BASIC_DATATYPES = ("CHAR", "INT", "DOUBLE")
TOPICS = {
    "point-to-point": ["p2p_buf", "p2p_obj", "p2p_buf_matched", "p2p_obj_matched"],
    "requests": ["request", "status"],
    "collectives": ["cco_buf", "cco_vec", "cco_obj", "cco_nb_buf", "cco_nb_vec", "cco_pr_buf", "cco_pr_vec"],
    "topologies": ["comm_topo", "cco_ngh_buf", "cco_ngh_obj"],
    "datatypes": ["datatype"],
}
# A test that needs more than the MPI standard promises must pass if the simulation grants that. It is listed.
FAVOURS = {
    "it relies on buffered sends": {"buffered_share": 1.0},
    "it relies on requests completing at once and in order": {"buffered_share": 1.0, "is_prompt": True},
}
OUTCOMES = ("passed", "no verdict", "skipped", "nonstandard", "failed")


def load(module):
    """Import a test module on the calling rank."""
    arrays = importlib.import_module("arrayimpl")
    arrays.ArrayBackends[:] = [arrays.ArrayNumPy]
    arrays.ArrayNumPy.TypeMap = {code: arrays.TypeMap[code] for code in TYPECODES}
    return importlib.import_module(module)


def list_tests(module, names, rank):
    suites = unittest.defaultTestLoader.loadTestsFromModule(load(module))
    names[:] = [test.id() for suite in suites for test in suite if not re.search(r"(Self|Dup)\.", test.id())]


def run_test(name, skips, rank):
    module, case, method = name.split(".")
    tests = load(module)
    if case in ("TestDatatypeCreate", "TestDatatypePickle"):  # they are the last of their module
        tests.datatypes[:] = [getattr(tests.MPI, basic) for basic in BASIC_DATATYPES]
    try:
        getattr(tests, case)(method).debug()
    except unittest.SkipTest as reason:
        skips.append(str(reason))


class Ranks:
    """The simulated ranks. They are replaced after each call that ends early."""

    def __init__(self, **settings):
        self.settings = settings
        self.world = None

    def call(self, body):
        """Run `body` on all ranks, and return the outcome and its cause."""
        if self.world is None or self.world.outcome:
            self.world = World([0] * RANKS, Limits(1_000_000))
            vars(self.world).update(self.settings)
        try:
            fault = self.world.call(body)
        except NoVerdictError as error:
            return "no verdict", str(error)
        return ("failed", "; ".join(fault.lines)) if fault else ("passed", "")


def outcome_with_favours(name, cause):
    """Repeat a test that has failed for this `cause`, with ever more favours."""
    for reason, settings in FAVOURS.items():
        outcome, later_cause = Ranks(**settings).call(partial(run_test, name, []))
        if outcome == "passed":
            return "nonstandard", f"{reason} ({cause})"
        if outcome == "no verdict":
            return outcome, f"{reason}, and {later_cause}"
    return "failed", later_cause


def outcomes_in(module, patterns):
    """Yield the name, the outcome and the cause of each test in `module` that matches one of the `patterns`."""
    ranks = Ranks()
    names = []
    outcome, cause = ranks.call(partial(list_tests, module, names))
    if outcome != "passed":
        yield module, "failed", f"its tests cannot be listed: {cause}"
        return
    for name in names:
        if patterns and not any(re.search(pattern, name) for pattern in patterns):
            continue
        skips = []
        outcome, cause = ranks.call(partial(run_test, name, skips))
        if outcome == "passed" and skips:
            yield name, "skipped", skips[0]
        elif outcome == "failed":
            yield name, *outcome_with_favours(name, cause)
        else:
            yield name, outcome, cause


def summary(counts):
    return f"{counts.total()} tests: " + ", ".join(f"{counts[outcome]} {outcome}" for outcome in OUTCOMES)


def run(source, patterns):
    """Print each test that does not pass and the counts. Return whether some have passed and none has failed."""
    os.chdir(source / "test")
    sys.path.insert(0, os.getcwd())
    modules.install()
    sys.modules.update(cupy=None, numba=None)
    # The tests ask this at their import, to avoid the bugs of certain libraries.
    sys.modules["mpi4py.MPI"].get_vendor = lambda: ("simulated", (0, 0, 0))
    counts = {topic: Counter() for topic in TOPICS}
    for topic, names in TOPICS.items():
        for module in names:
            for name, outcome, cause in outcomes_in(f"test_{module}", patterns):
                counts[topic][outcome] += 1
                if outcome != "passed":
                    print(f"{outcome}: {name}: {cause}", flush=True)
    total = sum(counts.values(), Counter())
    for topic, count in (counts | {"all": total}).items():
        print(f"{topic}, {summary(count)}")
    return total["passed"] and not total["failed"]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("patterns", nargs="*", metavar="PATTERN", help="Run only tests whose name matches this regex.")
    parser.add_argument("--source", type=Path, help="Take the tests from this unpacked source package.")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        return int(not run(options.source or download("mpi4py", Path(temporary)), options.patterns))


if __name__ == "__main__":
    sys.exit(main())
