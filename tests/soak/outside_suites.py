"""Run other projects' tests with and without the drop-in, and compare the outcome of every test on every rank.

    python tests/soak/outside_suites.py [mpi4py] [pylops-mpi] [heat] [--ranks 2 3] [--logs DIR] [--source DIR]

The tests come from the source packages of the installed versions, which pip downloads into a temporary directory.
A test may fail, provided that it fails in the same way without the drop-in. A job that hangs or crashes is an error.

Heat's packages contain only a few tests, so the examples in its docstrings run too, and their output is compared. Its
other tests are in its repository: pass a checkout of the installed version as `--source`.
"""

import argparse
import contextlib
import doctest
import importlib
import io
import json
import os
import re
import subprocess
import sys
import tarfile
import tempfile
import time
import unittest
from collections import Counter
from importlib.metadata import version
from pathlib import Path

MODES = {
    "mpi4py alone": [],
    "drop-in": ["-m", "hpcdist.dropin", "--report"],
    "drop-in --always": ["-m", "hpcdist.dropin", "--always", "--report"],
}
MAY_DIFFER = ()  # tests of type identity, by name; none needs to be listed
# These examples print uninitialized memory, also without the drop-in, so their output is not compared.
UNINITIALIZED = ("heat.core.factories.array", "heat.core.factories.empty", "heat.core.factories.empty_like")
COVERED = 14  # blocking buffer methods that hpcdist serves; mpi4py's tests call them all
SILENCE = 300  # seconds without a finished test, after which a job counts as hung

# --- On the ranks ---


class Journal:
    """One rank's outcomes. They are written at once, so that they survive a hang or a crash."""

    def __init__(self, folder):
        self.path = Path(folder, f"rank-{os.environ['RANK']}.jsonl")

    def note(self, test, outcome, detail=""):
        with self.path.open("a") as file:
            print(json.dumps([test, outcome, detail]), file=file)


def run_mpi4py(journal):
    """Run the whole suite through mpi4py's own test program."""

    class Result(unittest.TextTestResult):
        def startTest(self, test):
            journal.note(test.id(), "unfinished")
            self.seen = [len(tests) for tests in self.by_outcome().values()]
            super().startTest(test)

        def by_outcome(self):
            failed = {"failed": self.failures, "error": self.errors, "unexpected success": self.unexpectedSuccesses}
            return failed | {"skipped": self.skipped, "expected failure": self.expectedFailures}

        def stopTest(self, test):
            counts = zip(self.by_outcome().items(), self.seen, strict=True)
            new = {outcome: len(tests) - seen for (outcome, tests), seen in counts if len(tests) > seen}
            journal.note(test.id(), next(iter(new), "passed"), str(new or ""))  # subtests are counted
            super().stopTest(test)

        def addError(self, test, err):
            journal.note(test.id(), "error")  # a failed setUpClass is never started or stopped
            super().addError(test, err)

    sys.path.insert(0, os.path.abspath("test"))
    runner = unittest.TextTestRunner(resultclass=Result)
    with contextlib.suppress(SystemExit):
        importlib.import_module("main").main(module=None, argv=["main.py", "--no-builddir"], testRunner=runner)


def run_pytest(journal):
    """Run the package's `tests` folder."""
    import pytest

    class Plugin:
        def pytest_collectreport(self, report):
            if not report.passed:
                journal.note(report.nodeid, "error" if report.failed else "skipped")

        def pytest_runtest_logstart(self, nodeid):
            journal.note(nodeid, "unfinished")

        def pytest_runtest_logreport(self, report):
            if report.when == "call" or not report.passed:
                journal.note(report.nodeid, report.outcome)

    options = ["--with-mpi", "--continue-on-collection-errors", "--tb=short", "-p", "no:cacheprovider"]
    # PyLops-MPI's conftest.py only adds the rank to test names, through a private attribute that pytest has changed.
    pytest.main([*options, "--noconftest", "tests"], plugins=[Plugin()])


def run_heat(journal):
    """Run Heat's tests, and then the examples of each docstring as one test."""
    run_pytest(journal)
    import heat
    import numpy
    import torch

    modules = [module for name, module in sorted(sys.modules.items()) if name.startswith("heat.")]
    docstrings = {test.name: test for module in modules for test in doctest.DocTestFinder().find(module)}
    for name, docstring in sorted(docstrings.items()):
        if docstring.examples and not name.startswith("heat.core.io."):  # those read and write files
            journal.note(name, "unfinished")
            heat.random.seed(0)
            torch.manual_seed(0)
            outcome, output = run_examples(docstring, {"ht": heat, "heat": heat, "np": numpy, "torch": torch})
            journal.note(name, outcome, "" if name in UNINITIALIZED else output)


def run_examples(docstring, names):
    """Return whether the examples ran without an exception, and their output.

    The docstring's own output is ignored, because it is often abridged or written for another number of ranks.
    """
    outcome = "passed"
    with contextlib.redirect_stdout(io.StringIO()) as output:
        for example in docstring.examples:
            try:
                exec(compile(example.source, docstring.name, "single"), names)
            except Exception as error:
                outcome = "failed"
                print(repr(error))
    return outcome, re.sub(r"0x[0-9a-f]+", "ADDRESS", output.getvalue())


SUITES = {"mpi4py": run_mpi4py, "pylops-mpi": run_pytest, "heat": run_heat}

# --- In the launching process ---


def download(package, folder):
    """Unpack the source package of the installed version into `folder`, and return its top directory."""
    pip = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--no-deps"]
    subprocess.run([*pip, "--no-binary", package, "--dest", folder, f"{package}=={version(package)}"], check=True)
    with tarfile.open(next(folder.glob("*.tar.gz"))) as archive:
        archive.extractall(folder, filter="data")
    return next(path for path in folder.iterdir() if path.is_dir())


def run_job(package, source, ranks, mode, folder):
    """Run a suite once, with its journals and output in `folder`. Return an error message, or ""."""
    folder.mkdir()
    program = [sys.executable, *MODES[mode], Path(__file__).resolve(), package, "--journal", folder]
    command = [sys.executable, "-m", "hpcdist", "run", "-n", str(ranks), "--", *program]
    variables = os.environ | {"HPCDIST_DROPIN": "0", "OMP_NUM_THREADS": "1", "PYTHONHASHSEED": "0"}
    variables["OMPI_MCA_mpi_yield_when_idle"] = "1"  # spinning ranks are very slow on a busy machine
    variables["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    with (
        open(folder / "output.log", "w") as log,
        subprocess.Popen(command, cwd=source, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as job,
    ):
        while job.poll() is None:
            time.sleep(0.5)
            if time.time() - max(path.stat().st_mtime for path in (folder, *folder.glob("*.jsonl"))) > SILENCE:
                job.terminate()
                return f"the job hung: no test finished for {SILENCE} s"
    return f"the job exited with {job.returncode}" if job.returncode else ""


def read_outcomes(folder, ranks):
    """Return the last outcome and detail of each test, by test and rank."""
    paths = {rank: folder / f"rank-{rank}.jsonl" for rank in range(ranks)}
    lines = [(rank, line) for rank, path in paths.items() if path.exists() for line in path.read_text().splitlines()]
    return {(test, rank): tuple(outcome) for rank, line in lines for test, *outcome in [json.loads(line)]}


def served_calls(output):
    """Return the calls of each method that hpcdist served on rank 0, according to `--report`."""
    return {method: int(calls) for method, calls in re.findall(r"^(\w+) +hpcdist +(\d+) ", output, re.MULTILINE)}


def differences(expected, outcomes):
    for test, rank in sorted(expected.keys() | outcomes.keys()):
        without, under = (side.get((test, rank), "not run") for side in (expected, outcomes))
        if without != under and test not in MAY_DIFFER:
            yield f"{test} on rank {rank}: {without} without the drop-in, {under} with it"


def compare(package, source, ranks, logs):
    """Run a suite in every mode, print a summary of each run, and return whether all were as expected."""
    expected, good = None, True
    for number, mode in enumerate(MODES):
        folder, began = logs / f"{package}-{ranks}-ranks-{number}", time.monotonic()
        error = run_job(package, source, ranks, mode, folder)
        outcomes, output = read_outcomes(folder, ranks), (folder / "output.log").read_text(errors="replace")
        expected = outcomes if expected is None else expected
        counts = Counter(outcome for (_, rank), (outcome, _) in outcomes.items() if rank == 0)
        served = served_calls(output)

        problems = [f"{error}; its output ends with\n{output[-2000:]}"] if error else []
        problems += [f"{key[0]} did not finish on rank {key[1]}" for key in outcomes if "unfinished" in outcomes[key]]
        if not counts["passed"]:
            problems.append("no test passed")
        if MODES[mode] and not served:
            problems.append("hpcdist served no call")
        if package == "mpi4py" and "--always" in mode and len(served.keys() - {"allreduce"}) != COVERED:
            problems.append(f"hpcdist must serve {COVERED} buffer methods, but served {sorted(served)}")
        problems += differences(expected, outcomes)

        print(f"{package} {version(package)}, {ranks} ranks, {mode}, {time.monotonic() - began:.0f} s")
        print(f"    {counts.total()} tests on rank 0:", ", ".join(f"{n} {name}" for name, n in counts.most_common()))
        if served:
            print(f"    hpcdist served {sum(served.values())} calls of {', '.join(sorted(served))}")
        for problem in problems[:40]:
            print(f"    FAILED: {problem}")
        print(f"    {len(problems)} problems", flush=True)
        good &= not problems
    return good


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("suites", nargs="*", metavar="SUITE", help=f"Any of {', '.join(SUITES)}. Default: all.")
    parser.add_argument("--ranks", nargs="+", type=int, default=[2], help="The job sizes. Default: 2.")
    parser.add_argument("--logs", type=Path, help="Keep the jobs' output and outcomes in a new folder in this one.")
    parser.add_argument("--source", type=Path, help="Take the tests of the one given suite from this folder.")
    parser.add_argument("--journal", help=argparse.SUPPRESS)  # set on the ranks
    options = parser.parse_args()
    if unknown := set(options.suites) - SUITES.keys():
        parser.error(f"there is no suite {unknown.pop()!r}; choose from {', '.join(SUITES)}")
    if options.journal:
        sys.path.remove(str(Path(__file__).resolve().parent))  # hpcdist's test modules must not shadow the suite's
        return SUITES[options.suites[0]](Journal(options.journal))
    results = []
    if options.logs:
        options.logs.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as temporary:
        logs = Path(tempfile.mkdtemp(prefix="logs-", dir=options.logs or temporary)).resolve()
        for package in dict.fromkeys(options.suites or SUITES):
            source = options.source or download(package, Path(temporary, package))
            results += [compare(package, source, ranks, logs) for ranks in dict.fromkeys(options.ranks)]
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
