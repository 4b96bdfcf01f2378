"""Mutation testing: inject small, randomly sampled faults into the package and check that a test detects each.

    python tests/mutants.py --out results/mutants

A site is a syntax tree node that can be mutated: an operator, a constant, a condition or a statement. The same number
of sites is sampled from each of five parts of the package. Each mutant runs against the tests of `make test` (and of
`make test-mpio`, for code that needs parallel HDF5) that cover the mutated statement, until one fails. If none fails,
the files of those tests run with the full matrix of `make test-full`, unless `survivors.toml` in the output directory
explains why the mutant is harmless.

An initial run of all tests under coverage finds the tests that cover each statement. If coverage does not see a
statement, its mutant runs against the tests that cover any line of the module, or against all tests if there are none.
Mutants in compiled code or import-time code run against all tests, because a test can use a module's machine code or
constants without executing any of its lines.

Everything runs in a clone of HEAD. The report is written after each mutant, and a second invocation resumes from it if
the package has not changed. Unexplained survivors then also run against the tests that have changed since. The exit
code is 1 if a mutant survives without an explanation or is killed only by the full matrix.
"""

from __future__ import annotations

import argparse
import ast
import copy
import json
import os
import random
import re
import subprocess
import sys
import tempfile
import time
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from coverage import Coverage, CoverageData

PARTS = {
    "transport": ("transport/*.py", "mpi/*.py"),
    "execution": ("executor/*.py", "executor/*/*.py", "schedule/program.py", "util/watchdog.py"),
    "plans and calls": ("collectives/*.py",),
    "checkpoint": ("checkpoint/*.py", "checkpoint/partner/*.py"),
    "train": ("train/*.py",),
}
LIMIT = 1800  # time limit per test suite, in seconds
SHORT = {"PYTEST_ADDOPTS": '-m "not long and not soak"'}  # the tests of `make test`


# --- mutation sites and operators ---

OPPOSITE: dict[type[ast.AST], type[ast.AST]] = {
    one: other
    for pair in (
        (ast.Lt, ast.LtE),
        (ast.Gt, ast.GtE),
        (ast.Eq, ast.NotEq),
        (ast.In, ast.NotIn),
        (ast.Is, ast.IsNot),
        (ast.Add, ast.Sub),
        (ast.Mult, ast.FloorDiv),
        (ast.LShift, ast.RShift),
        (ast.BitAnd, ast.BitOr),
        (ast.And, ast.Or),
        (ast.Break, ast.Continue),
    )
    for one, other in (pair, pair[::-1])
}


def changed(node: ast.AST) -> ast.AST | None:
    """Return a mutated copy of the node, or None if the node is not a mutation site."""
    fault = copy.deepcopy(node)
    match fault:
        case ast.Compare(ops=[op]) if type(op) in OPPOSITE:
            fault.ops = [OPPOSITE[type(op)]()]
        case ast.BinOp() | ast.BoolOp() if type(fault.op) in OPPOSITE:
            fault.op = OPPOSITE[type(fault.op)]()
        case ast.UnaryOp(op=ast.Not() | ast.USub()):
            return fault.operand
        case ast.Constant(value=bool(value)):
            fault.value = not value
        case ast.Constant(value=int(value)):
            fault.value = value + 1
        case ast.If() | ast.IfExp():
            fault.test = ast.UnaryOp(ast.Not(), fault.test)
        case ast.Expr(value=ast.Call()) | ast.Raise() | ast.AugAssign():
            return ast.Pass()
        case ast.Assign(targets=[ast.Attribute() | ast.Subscript()]):
            return ast.Pass()
        case ast.Return(value=ast.expr()) if not isinstance(fault.value, ast.Constant):
            fault.value = ast.Constant(None)
        case ast.Break() | ast.Continue():
            return OPPOSITE[type(fault)]()
        case _:
            return None
    return fault


@dataclass(frozen=True)
class Site:
    """A mutable node, its enclosing statement, and whether that statement runs at import time."""

    node: ast.AST
    statement: ast.stmt
    at_import: bool


def sites(node: ast.AST, statement: ast.stmt | None = None, at_import: bool = True) -> Iterator[Site]:
    """Yield the mutation sites of a tree, skipping annotations, decorators, f-strings and TYPE_CHECKING blocks."""
    for name, value in ast.iter_fields(node):
        if name in ("annotation", "returns", "decorator_list"):
            continue
        imported = at_import and not (name == "body" and isinstance(node, ast.FunctionDef))
        for child in value if isinstance(value, list) else [value]:
            if not isinstance(child, ast.AST) or isinstance(child, ast.JoinedStr):
                continue
            if isinstance(child, ast.If) and ast.unparse(child.test) == "TYPE_CHECKING":
                continue
            around = child if isinstance(child, ast.stmt) else statement
            if changed(child):
                yield Site(child, around, imported)
            yield from sites(child, around, imported)


def with_fault(text: str, node: ast.AST) -> str:
    """Return the module's source with the node mutated. For an `if`, only the condition is rewritten."""
    old, new = node, changed(node)
    if isinstance(node, ast.If):
        old, new = node.test, new.test
    source = text.encode()
    lines = source.splitlines(keepends=True)
    start = sum(map(len, lines[: old.lineno - 1])) + old.col_offset
    stop = sum(map(len, lines[: old.end_lineno - 1])) + old.end_col_offset
    code = ast.unparse(new)
    if isinstance(new, ast.expr):
        code = f"({code})"
    return (source[:start] + code.encode() + source[stop:]).decode()


def head(statement: ast.stmt) -> range:
    """Return the line numbers of a statement, excluding its body."""
    body = getattr(statement, "body", None)
    return range(statement.lineno, body[0].lineno if body else statement.end_lineno + 1)


@dataclass
class Mutant:
    """One mutation and its test results."""

    part: str
    file: str  # relative to the repository root
    first: int  # lines of the statement
    last: int
    before: str
    after: str
    at_import: bool
    reached_by: int = 0  # number of covering tests; 0 if coverage does not see the statement
    killed_by: str = ""  # suite and test that killed it in `make test`
    killed_in_full: str = ""  # suite and test that killed it in the full matrix
    seconds: float = 0.0
    met: str = ""  # last matrix that was run, "test" or "full"; "" if untested

    @property
    def name(self) -> str:
        """Return the key that identifies this mutant in mutants.json and survivors.toml."""
        return f"{self.file}:{self.first} {self.before} -> {self.after}"


def _first_line(node: ast.AST) -> str:
    return ast.unparse(node).splitlines()[0]


def drawn(root: Path, seed: int, each: int) -> list[tuple[Mutant, str]]:
    """Sample `each` mutants from every part. Return a list of (mutant, mutated source)."""
    chance = random.Random(seed)
    found = []
    for part, patterns in PARTS.items():
        files = sorted({path for pattern in patterns for path in (root / "hpcdist").glob(pattern)})
        texts = {path: path.read_text() for path in files}
        places = [(path, site) for path in files for site in sites(ast.parse(texts[path]))]
        for path, site in chance.sample(places, each):
            lines, words = head(site.statement), (_first_line(site.node), _first_line(changed(site.node)))
            mutant = Mutant(part, str(path.relative_to(root)), lines[0], lines[-1], *words, site.at_import)
            found.append((mutant, with_fault(texts[path], site.node)))
    return found


# --- test suites ---


@dataclass(frozen=True)
class Ring:
    """A test suite that one invocation of make runs."""

    name: str
    target: str
    folders: tuple[str, ...]
    variables: tuple[str, ...] = ()


def _mpi(size: int) -> Ring:
    return Ring(f"mpi on {size}", "test-mpi", ("tests/mpi",), (f"SIZES={size}",))


def _device(size: int) -> Ring:
    return Ring(f"device on {size}", "test-device", ("tests/device",), (f"DEVICE_SIZES={size}", "AWARE_SIZES="))


def _aware(size: int) -> Ring:
    return Ring(f"device on {size}, aware", "test-device", ("tests/device",), ("DEVICE_SIZES=", f"AWARE_SIZES={size}"))


UNIT = Ring("unit", "test-unit", ("tests/unit",))
JOBS = Ring("jobs", "test-jobs", ("tests/crash", "tests/jobs"))
MPIO = Ring("mpio", "test-mpio", ("tests/mpio",))
ON_OTHER_SIZES = [_mpi(size) for size in (2, 1, 4, 5, 8)]
MEASURED = [UNIT, _mpi(3), _device(3), JOBS, MPIO]  # each test is in one of them
RINGS = {
    "test": [_mpi(3), UNIT, _device(3), JOBS, *ON_OTHER_SIZES, _aware(2), MPIO],
    "full": [UNIT, _mpi(3), *(_device(size) for size in (2, 1, 4)), _aware(3), *ON_OTHER_SIZES, JOBS, MPIO],
}


def git(root: Path, *arguments: str) -> str:
    """Run git in `root` and return its output."""
    return subprocess.check_output(["git", "-C", str(root), *arguments], text=True).strip()


class Clone:
    """A clone of HEAD with its own environment, in which the tests run."""

    def __init__(self, folder: Path):
        here = Path(__file__).parents[1]
        self.commit = git(here, "log", "-1", "--format=%h", "hpcdist/*.py", "kernels")  # last commit to the package
        self.folder, self.root = folder / self.commit, folder / self.commit / "clone"
        if not self.root.exists():
            git(here, "clone", "--quiet", ".", str(self.root))
            git(self.root, "tag", "cloned")
        git(self.root, "fetch", "--quiet", "origin", "HEAD")
        git(self.root, "reset", "--quiet", "--hard", "FETCH_HEAD")  # also reverts an interrupted mutant
        self.make("--jobs=2", "compiled-code", "parallel-hdf5")
        self.new_tests = git(self.root, "diff", "--name-only", "--diff-filter=d", "cloned", "tests/**/test_*").split()

    def make(self, *arguments: str, **variables: str) -> tuple[int, str]:
        """Run make and return (exit code, output). The exit code is 124 on timeout."""
        command = ["timeout", "--kill-after=10", str(LIMIT), "make", "--no-print-directory", *arguments]
        environment = os.environ | {"HPCDIST_TEST_TIMEOUT": "60"} | variables
        log = self.folder / "output.txt"
        with log.open("w") as output:
            done = subprocess.run(command, cwd=self.root, env=environment, stdout=output, stderr=output, check=False)
        return done.returncode, log.read_text(errors="replace")

    def failure(self, ring: Ring, tests: list[str], matrix: str) -> str:
        """Return the first failing test of a suite, or "" if none fails."""
        chosen = self.folder / "tests.txt"
        chosen.write_text("\n".join(("-x", *tests)))
        code, output = self.make(
            ring.target, f"TESTS=@{chosen}", f"MATRIX={matrix}", *ring.variables, **({} if matrix == "full" else SHORT)
        )
        named = re.search(r"^(?:FAILED|ERROR) (\S+)", output, re.MULTILINE)
        if named:
            return named[1]
        none_ran = re.search(r"^=* ?(no tests ran|\d+ deselected) in", output, re.MULTILINE)
        return "" if code == 0 or none_ran else "the ranks were ended"


# --- per-test coverage ---


def pytest_runtest_logstart(nodeid: str) -> None:
    """Attribute coverage to the test that starts. This file is a pytest plugin during the coverage run."""
    if measuring := Coverage.current():
        measuring.switch_context(nodeid)


class Reach:
    """A map from (test folders, file, line) to the covering tests, built by running all tests under coverage."""

    def __init__(self, clone: Clone, folder: Path, files: list[str]):
        self._tests: dict[tuple[tuple[str, ...], str, int], set[str]] = defaultdict(set)
        self._of_module: dict[tuple[tuple[str, ...], str], set[str]] = defaultdict(set)
        for ring in MEASURED:
            measured = folder / ring.target
            if not measured.exists():
                self._measure(clone, ring, measured, files)
            for path in measured.glob("data.*"):
                self._take(clone, ring, CoverageData(str(path)))

    def _measure(self, clone: Clone, ring: Ring, measured: Path, files: list[str]) -> None:
        measured.mkdir(parents=True)
        settings = clone.folder / "coverage.ini"
        included = "".join(f"\n  {clone.root}/{file}" for file in files)  # all files: twice as slow
        settings.write_text(
            f"[run]\ninclude ={included}\nparallel = true\n"
            f"data_file = {measured}/data\ncontext = ${{PYTEST_CURRENT_TEST}}\n"
        )
        hooks = [site / "reach.pth" for site in clone.root.glob(".venv*/lib/python*/site-packages")]
        for hook in hooks:  # also measure the jobs that tests start
            hook.write_text("import coverage; coverage.process_startup()\n")
        clone.make(
            ring.target,
            *ring.variables,
            COVERAGE_PROCESS_START=str(settings),
            PYTEST_PLUGINS="mutants",
            PYTHONPATH=str(clone.root / "tests"),
            HPCDIST_TEST_TIMEOUT="600",
            **SHORT,
        )
        for hook in hooks:
            hook.unlink()

    def _take(self, clone: Clone, ring: Ring, data: CoverageData) -> None:
        data.read()
        for file in data.measured_files():
            place = str(Path(file).relative_to(clone.root))
            for line, contexts in data.contexts_by_lineno(file).items():
                for context in contexts:
                    test = context.rpartition("|")[2].partition("[")[0].partition(" (")[0]
                    if "::" in test:
                        self._tests[ring.folders, place, line].add(test)
                        self._of_module[ring.folders, place].add(test)

    def of(self, mutant: Mutant, folders: tuple[str, ...]) -> set[str]:
        """Return the tests in `folders` that cover the mutated statement; none for import-time code."""
        if mutant.at_import:
            return set()
        lines = range(mutant.first, mutant.last + 1)
        return set().union(*(self._tests[folders, mutant.file, line] for line in lines))

    def everywhere(self, mutant: Mutant) -> set[str]:
        """Return all tests that cover the mutated statement."""
        return set().union(*(self.of(mutant, ring.folders) for ring in MEASURED))

    def chosen(self, mutant: Mutant, ring: Ring) -> list[str]:
        """Return the tests of a suite to run for a mutant, or the suite's folders to run all of them."""
        if self.everywhere(mutant):
            return sorted(self.of(mutant, ring.folders))
        if not mutant.at_import and any(self._of_module[each.folders, mutant.file] for each in MEASURED):
            return sorted(self._of_module[ring.folders, mutant.file])
        return list(ring.folders)


def meet(mutant: Mutant, text: str, clone: Clone, reach: Reach, matrix: str) -> str:
    """Run the tests against a mutant. Return the suite and test that kill it, or "" if it survives."""
    path = clone.root / mutant.file
    sound = path.read_text()
    path.write_text(text)
    begun = time.monotonic()
    try:
        for ring in RINGS[matrix]:
            tests = reach.chosen(mutant, ring)
            if matrix == "full":  # run whole files, which include the long tests
                tests = sorted({test.partition("::")[0] for test in tests})
            elif mutant.met:
                tests = [
                    file for file in clone.new_tests if file.startswith(tuple(f"{each}/" for each in ring.folders))
                ]
            if tests and (test := clone.failure(ring, tests, matrix)):
                return f"{ring.name}: {test}"
        return ""
    finally:
        path.write_text(sound)
        mutant.seconds += time.monotonic() - begun


# --- report ---


def table(mutants: list[Mutant], reasons: dict[str, str], seed: int, commit: str) -> str:
    """Return the Markdown report for the mutants of a commit."""
    killed = sum(bool(mutant.killed_by) for mutant in mutants)
    only_full = sum(bool(mutant.killed_in_full) for mutant in mutants)
    alive = [
        mutant
        for mutant in mutants
        if not mutant.killed_by
        and not mutant.killed_in_full
        and (mutant.met == "full" or (mutant.met and mutant.name in reasons))
    ]
    open_ = len(mutants) - killed - only_full - len(alive)
    minutes = sum(mutant.seconds for mutant in mutants) / 60
    lines = [
        "# Mutation testing",
        "",
        f"Generated by `make mutants` at commit {commit}, seed {seed}, in {minutes:.0f} minutes, excluding the "
        f"coverage run. Of {len(mutants)} mutants, `make test` kills {killed}, only the full matrix kills "
        f"{only_full}, and {len(alive)} survive" + (f"; {open_} are not fully tested yet." if open_ else "."),
        "",
        "| part | location | before | after | covering tests | killed by | time (s) |",
        "|---|---|---|---|---|---|---|",
    ]
    for mutant in mutants:
        fate = mutant.killed_by or (mutant.killed_in_full and f"full matrix only: {mutant.killed_in_full}")
        fate = fate or ("**survived**" if mutant in alive else "survived `make test`" if mutant.met else "untested")
        before, after = (f"`{text.replace('|', chr(92) + '|')}`" for text in (mutant.before[:70], mutant.after[:70]))
        reached = mutant.reached_by or "not seen by coverage"
        cells = (mutant.part, f"{mutant.file}:{mutant.first}", before, after, reached, fate)
        lines.append(f"| {' | '.join(map(str, cells))} | {mutant.seconds:.0f} |")
    lines += ["", "## Why the surviving mutants are harmless", ""]
    lines += [f"- `{mutant.name}`: {reasons.get(mutant.name, '**no explanation given**')}" for mutant in alive]
    return "\n".join(lines) + "\n"


def main() -> int:
    """Test the remaining mutants, updating the report after each."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, default=Path("results/mutants"), help="output directory for the report")
    parser.add_argument("--scratch", type=Path, default=Path(tempfile.gettempdir(), "hpcdist-mutants"))
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--each", type=int, default=8, help="mutants from each part of the package")
    options = parser.parse_args()

    options.out.mkdir(parents=True, exist_ok=True)
    known_path, reasons_path = options.out / "mutants.json", options.out / "survivors.toml"
    clone = Clone(options.scratch)
    before = json.loads(known_path.read_text()) if known_path.exists() else {}
    known = before["mutants"] if before.get("commit") == clone.commit else {}
    pairs = drawn(clone.root, options.seed, options.each)
    pairs = [(Mutant(**known.get(mutant.name, asdict(mutant))), text) for mutant, text in pairs]
    mutants = [mutant for mutant, _ in pairs]

    def reasons() -> dict[str, str]:  # reread each time: the file may be edited during the run
        return tomllib.loads(reasons_path.read_text()) if reasons_path.exists() else {}

    def keep() -> None:
        facts = {"commit": clone.commit, "mutants": {mutant.name: asdict(mutant) for mutant in mutants}}
        known_path.write_text(json.dumps(facts, indent=1) + "\n")
        (options.out / "README.md").write_text(table(mutants, reasons(), options.seed, clone.commit))

    measured = clone.folder / f"reach-{options.seed}-{options.each}"
    reach = Reach(clone, measured, sorted({mutant.file for mutant in mutants}))
    for matrix in ("test", "full"):
        for mutant, text in sorted(pairs, key=lambda pair: pair[0].name in reasons()):  # expected survivors last
            if mutant.killed_by or (mutant.met and mutant.name in reasons()) or mutant.met == matrix == "full":
                continue
            killer = meet(mutant, text, clone, reach, matrix)
            mutant.met, mutant.reached_by = matrix, len(reach.everywhere(mutant))
            if matrix == "test":
                mutant.killed_by, mutant.killed_in_full = killer, ""
            else:
                mutant.killed_in_full = killer
            print(f"{mutant.name}: {killer or 'survived'} ({mutant.seconds:.0f} s)", flush=True)
            keep()
    keep()
    return 0 if all(mutant.killed_by or mutant.name in reasons() for mutant in mutants) else 1


if __name__ == "__main__":
    sys.exit(main())
