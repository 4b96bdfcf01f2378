"""Mutation testing of the engine: inject small, randomly drawn faults and check that a test detects each.

    PYTHONPATH=tests python -m soak.mutants --out results/mutants

A site is an operator, a constant, a condition or a statement, in C or in Python. The same number of sites is drawn from
each part of the engine. Each mutant runs against the engine's tests in `make test` until one fails, crashes or hangs.
`survivors.toml` in the output directory says why the remaining ones are harmless.

Everything runs in a copy of HEAD. The report is written after each mutant. A second invocation on the same package code
resumes, and tries the unexplained survivors again. The exit code is 1 if one of them remains.
"""

import argparse
import ast
import copy
import json
import os
import random
import re
import subprocess
import sys
import sysconfig
import tempfile
import time
import tomllib
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path

import numpy as np

ROOT = Path(__file__).parents[2]
LIMIT = 900  # seconds for one run of pytest; a single test has 60

# A suite is a number of ranks, or 0 for no launcher, and test files.
UNIT = (
    0,
    "unit/kernels/test_engine.py",
    "unit/collectives/run/test_interleavings.py",
    "unit/algorithms/test_multilevel.py",
)
CALLS = (3, *(f"mpi/test_{name}.py" for name in ("blocking", "bounced", "plain_errors", "what_runs", "levels")))
PLAN_TESTS = ("collectives", "shared", "shared_array_lifetime", "progress", "first_call", "large_messages")
PLANS = (3, *(f"mpi/test_{name}.py" for name in PLAN_TESTS))
DROPIN = (3, "mpi/test_dropin.py", "mpi/test_dropin_routing.py", "mpi/test_library.py")
PARTS = {
    "interpreter (C)": ("kernels/engine", "engine.c waits.c reduce.c", (CALLS, UNIT, PLANS)),
    "arguments (C)": (
        "kernels/engine",
        "buffers.c entries.c engine_object.c glue.c packs.c program.c runner.c shortcut.c",
        (CALLS, UNIT, PLANS, DROPIN),
    ),
    "lowering": ("hpcdist/schedule", "stages.py unbound.py", (CALLS, UNIT, PLANS)),
    "executor": (
        "hpcdist/collectives/run/host",
        "arguments.py bound.py executor.py reference.py",
        (CALLS, PLANS, UNIT),
    ),
    "blocking calls": ("hpcdist/collectives", "blocking.py programs.py size_classes.py", (CALLS, PLANS, DROPIN)),
}


@dataclass
class Mutant:
    """One mutation and its result."""

    part: str
    file: str
    line: int
    before: str
    after: str
    killed_by: str | None = None  # "" if it survived, None if it has not run
    killed_later: bool = False  # it survived the tests as they were when it was drawn

    @property
    def name(self):
        """The key in mutants.json and survivors.toml."""
        return f"{self.file}:{self.line} {self.before} -> {self.after}"


# --- Python sites ---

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


def python_sites(node):
    """Yield the mutable nodes of a tree, skipping annotations, decorators, f-strings and TYPE_CHECKING blocks."""
    for name, value in ast.iter_fields(node):
        if name in ("annotation", "returns", "decorator_list"):
            continue
        for child in value if isinstance(value, list) else [value]:
            if not isinstance(child, ast.AST) or isinstance(child, ast.JoinedStr):
                continue
            if isinstance(child, ast.If) and ast.unparse(child.test) == "TYPE_CHECKING":
                continue
            if changed(child):
                yield child
            yield from python_sites(child)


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


def python_faults(text):
    """Yield (line, code before, code after, mutated source) for every site."""
    for node in python_sites(ast.parse(text)):
        before, after = (ast.unparse(version).splitlines()[0] for version in (node, changed(node)))
        yield node.lineno, before, after, with_fault(text, node)


# --- C sites ---

C_PAIRS = ((" < ", " <= "), (" > ", " >= "), (" == ", " != "), (" + ", " - "), (" && ", " || "), ("true", "false"))
C_RULES = (  # they rely on clang-format's spacing
    *((re.escape(old), new) for pair in C_PAIRS for old, new in (pair, pair[::-1])),
    (r" \* ", " / "),
    (r"(?<=if \()(.*)(?=\) \{$)", r"!(\1)"),
    (r"(?<=^    ) *\w+(->|\.|\[)[^=(]* [+|]?= .*;$", ";"),
)
NOT_CODE = re.compile(r'/\*.*?\*/|"(\\.|[^"\\])*"', re.DOTALL)


def c_faults(text):
    """Yield (line, code before, code after, mutated source) for every site."""
    code = NOT_CODE.sub(lambda match: re.sub(".", "@", match[0]), text)
    for pattern, replacement in C_RULES:
        for match in re.finditer(pattern, code, re.MULTILINE):
            if "@" not in match[0]:
                mutated = text[: match.start()] + match.expand(replacement) + text[match.end() :]
                line = text.count("\n", 0, match.start())
                yield line + 1, text.splitlines()[line].strip(), mutated.splitlines()[line].strip(), mutated


def draw(root, seed, count):
    """Return (mutant, mutated source) for `count` sites of every part, with the parts interleaved."""
    samples = []
    for part, (folder, names, _) in PARTS.items():
        faults = [
            (Mutant(part, file, *description), text)
            for file in (f"{folder}/{name}" for name in names.split())
            for *description, text in (c_faults if file.endswith(".c") else python_faults)((root / file).read_text())
        ]
        random.Random(seed).shuffle(faults)
        samples.append(faults[:count])
    return [pair for row in zip(*samples, strict=True) for pair in row]


# --- running the tests ---


def output_of(*command, **options):
    return subprocess.check_output(command, text=True, **options).strip()


class Copy:
    """A copy of HEAD that the current environment imports instead of the checkout."""

    def __init__(self, root):
        self.root = root
        self.environment = os.environ | {
            "PYTHONPATH": str(root),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HPCDIST_COMPILED": "1",
            "HPCDIST_TEST_TIMEOUT": "60",
        }
        output_of("git", "clone", "--quiet", str(ROOT), str(root))
        output_of(sys.executable, "setup.py", "-q", "build_ext", "--inplace", "--build-temp", "objects", cwd=root)
        location = output_of(sys.executable, "-Pc", "import hpcdist; print(hpcdist.__file__)", env=self.environment)
        assert Path(location).is_relative_to(root), location

    def write(self, file, text):
        """Replace a source file, and rebuild the extension if it is C."""
        source = self.root / file
        source.write_text(text)
        if source.suffix == ".py":
            for cached in source.parent.glob(f"__pycache__/{source.stem}.*"):  # size and time may be unchanged
                cached.unlink()
            return
        objects = self.root / "objects/hpcdist/kernels/engine"
        flags = ("-std=c11", "-O2", "-fPIC", "-ffp-contract=off", "-fopenmp-simd", "-fvisibility=hidden", "-w")
        headers = ("-I", sysconfig.get_path("include"), "-I", np.get_include())
        output_of("cc", *flags, *headers, "-c", source, "-o", objects / f"{source.stem}.o")
        output_of("cc", "-shared", *objects.glob("*.o"), "-lm", "-o", *self.root.glob("kernels/_engine.*.so"))

    def failure(self, ranks, *files):
        """Return the first failing test of a suite, or "" if all pass."""
        command = ["python", "-m", "pytest", "-vx", "--color=no", "-m", "not soak"]
        if ranks:
            command = ["hpcdist", "run", "-n", str(ranks), "--", *command, "--with-mpi"]
        command = ["timeout", "--kill-after=10", str(LIMIT), *command, *(f"tests/{file}" for file in files)]
        done = subprocess.run(command, cwd=self.root, env=self.environment, capture_output=True, errors="replace")
        if done.returncode == 0:
            return ""
        failed = re.findall(r"^(?:FAILED|ERROR) (tests/[^\s\[]+)", done.stdout + done.stderr, re.MULTILINE)
        started = re.findall(r"^(tests/\S+::\w+)", done.stdout, re.MULTILINE)
        return failed[0] if failed else started[-1] if started else "the start of the tests"

    def killer(self, mutant, text):
        """Return the test that kills a mutant, or "" if it survives."""
        original = (self.root / mutant.file).read_text()
        try:
            self.write(mutant.file, text)
            return next(filter(None, (self.failure(*suite) for suite in PARTS[mutant.part][2])), "")
        finally:
            self.write(mutant.file, original)


# --- report ---


def report(mutants, reasons, seed, commit):
    """Return the report as Markdown."""
    tested = [mutant for mutant in mutants if mutant.killed_by is not None]
    survivors = [mutant for mutant in tested if not mutant.killed_by]
    later = sum(mutant.killed_later for mutant in tested)
    lines = [
        "# Mutation testing",
        "",
        f"`make mutants` on {datetime.now(UTC):%Y-%m-%d}, at commit {commit}, with seed {seed}. Of {len(tested)} "
        f"mutants, the tests killed {len(tested) - len(survivors) - later} when they were drawn. Tests that were "
        f"added afterwards kill {later} more, and {len(survivors)} survive.",
        "",
        "| Part | Location | Before | After | Killed by |",
        "|---|---|---|---|---|",
    ]
    for mutant in sorted(tested, key=lambda mutant: (mutant.file, mutant.line)):
        code = ("`" + text.replace("|", r"\|") + "`" for text in (mutant.before, mutant.after))
        fate = (mutant.killed_by or "**survived**") + " (added afterwards)" * mutant.killed_later
        lines.append(f"| {' | '.join((mutant.part, f'{mutant.file}:{mutant.line}', *code, fate))} |")
    lines += ["", "## Survivors", ""]
    lines += [f"- `{mutant.file}:{mutant.line}`: {reasons.get(mutant.name, '**unexplained**')}" for mutant in survivors]
    return "\n".join(lines) + "\n"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, default=Path("results/mutants"), help="output directory for the report")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--each", type=int, default=6, help="mutants from each part of the engine")
    options = parser.parse_args()

    options.out.mkdir(parents=True, exist_ok=True)
    state, reasons_path = options.out / "mutants.json", options.out / "survivors.toml"
    reasons = tomllib.loads(reasons_path.read_text()) if reasons_path.exists() else {}
    commit = output_of("git", "log", "-1", "--format=%h", "hpcdist", "kernels", cwd=ROOT)
    stored = json.loads(state.read_text()) if state.exists() else {}
    known = stored["mutants"] if stored.get("commit") == commit else {}

    with tempfile.TemporaryDirectory() as scratch:
        tree = Copy(Path(scratch, "hpcdist"))
        drawn = draw(tree.root, options.seed, options.each)
        pairs = [(Mutant(**known.get(mutant.name, asdict(mutant))), text) for mutant, text in drawn]
        mutants = [mutant for mutant, _ in pairs]
        for suite in (UNIT, CALLS, PLANS, DROPIN):
            if failure := tree.failure(*suite):
                sys.exit(f"{failure} fails without a mutation")
        for mutant, text in pairs:
            if not mutant.killed_by and not (mutant.killed_by == "" and mutant.name in reasons):
                begun, has_survived = time.monotonic(), mutant.killed_by == ""
                mutant.killed_by = tree.killer(mutant, text)
                mutant.killed_later = has_survived and bool(mutant.killed_by)
                print(f"{mutant.name}: {mutant.killed_by or 'SURVIVED'} ({time.monotonic() - begun:.0f} s)", flush=True)
            results = {"commit": commit, "mutants": {mutant.name: asdict(mutant) for mutant in mutants}}
            state.write_text(json.dumps(results, indent=1) + "\n")
            (options.out / "README.md").write_text(report(mutants, reasons, options.seed, commit))
    return int(not all(mutant.killed_by or mutant.name in reasons for mutant in mutants))


if __name__ == "__main__":
    sys.exit(main())
