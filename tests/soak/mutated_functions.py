"""Mutate correct all-reduce functions, and compare the verdict of `hpcdist verify` with what real MPI does."""

import argparse
import ast
import faulthandler
import importlib
import os
import random
import re
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path

import numpy as np
from support.function_styles import STYLES

from soak.on_hosts import write_report

SIZES = 2, 3, 4
LENGTHS = 1, 2, 3, 5, 12, 64, 67, 96, 3000, 20_001, 120_000, 120_001
CALLS = 3  # with each length: twice on one array, and then on another
MOST_WITHOUT_VERDICT = 0.05
REPLACEMENTS = {
    ast.Add: [ast.Sub], ast.Sub: [ast.Add], ast.Mult: [ast.Add], ast.Mod: [ast.FloorDiv], ast.FloorDiv: [ast.Mod],
    ast.BitXor: [ast.BitOr, ast.Add], ast.Lt: [ast.LtE, ast.Gt], ast.Gt: [ast.GtE], ast.GtE: [ast.Gt],
    ast.Eq: [ast.NotEq], ast.NotEq: [ast.Eq],
    "left": ["right"], "right": ["left"], "outgoing": ["target"], "incoming": ["target"], "target": ["outgoing"],
    "sending": ["receiving"], "receiving": ["sending"], "sends": ["receives"], "receives": ["sends"],
    "other": ["buffer", "rank"], "senders": ["children"], "pair": ["leaders"], "total": ["buffer"],
    "Send": ["Isend", "Ssend"], "Isend": ["Issend"], "Recv": ["Irecv"], "Wait": ["Test"], "wait": ["test"],
    "Testsome": ["Waitsome"], "node": ["comm"], "medium": ["ring"], "terms": ["scratch"], "own": ["buffer"],
    "Waitall": ["Waitany", "Testall"], "Testall": ["Waitall"], "empty_like": ["zeros_like"],
    "zeros_like": ["empty_like"], "array_split": ["split"], "SUM": ["MAX"], "FLOAT": ["DOUBLE"],
}  # fmt: skip
# The standard forbids these, but a library may tolerate them. The words are those of the report.
FORBIDDEN = {
    "a request that is left open": "without a Wait",
    "a buffer that is touched too early": "before a Wait",
    "buffers in use twice": "overlapping buffers|is still using",
    "a count or datatype that does not fit": "has room for only|sends .* takes",
    "a rank or tag out of range": "MPI_ERR_RANK|MPI_ERR_TAG",
    "a send that needs buffering": "only while MPI buffers",
    "an order of arrival that MPI allows": "in another order",
    "memory that is never written": "is never written",
}
METHOD = (
    "`make mutated-functions`, seed {seed}. Each of {count} functions is one of {styles} correct styles with one or "
    "two random changes. `hpcdist verify` and Open MPI both run it on 2, 3 and 4 ranks; the real job tries {lengths} "
    "lengths of up to 120,001 elements, three times each, and puts the ranks on one node and on two. A verdict "
    "that names a rule is on functions that break the MPI standard in a way that this library tolerated."
)


def changes(tree):
    """Yield a function for each possible change of `tree`."""
    for node in ast.walk(tree):
        for field in ("op", "id", "attr"):
            value = getattr(node, field, None)
            for new in REPLACEMENTS.get(value if isinstance(value, str) else type(value), ()):
                if not isinstance(getattr(node, "ctx", None), ast.Store):
                    yield lambda node=node, field=field, new=new: setattr(node, field, new() if field == "op" else new)
        if isinstance(node, ast.Compare):
            for new in REPLACEMENTS.get(type(node.ops[0]), ()):
                yield lambda node=node, new=new: setattr(node, "ops", [new()])
        if isinstance(node, ast.Constant) and type(node.value) is int:
            for step in (-1, 1):
                yield lambda node=node, step=step: setattr(node, "value", node.value + step)
        if isinstance(node, ast.FunctionDef | ast.For | ast.If | ast.While):
            for body in (node.body, getattr(node, "orelse", [])):
                for index, statement in enumerate(body):
                    if isinstance(statement, ast.Expr | ast.AugAssign | ast.While):
                        yield lambda body=body, index=index: body.__setitem__(index, ast.Pass())
                    yield lambda body=body, index=index: body.insert(index, ast.parse("comm.Barrier()").body[0])
                    if index and not isinstance(body[index - 1], ast.Assign):
                        yield lambda body=body, index=index: body.insert(index - 1, body.pop(index))


def mutants(seed, count):
    luck = random.Random(seed)
    texts = dict.fromkeys(ast.unparse(ast.parse(text)) for text in STYLES.values())
    originals = [*texts]
    while len(texts) < len(originals) + count:
        tree = ast.parse(luck.choice(originals))
        for _ in range(1 + (luck.random() < 0.2)):
            luck.choice([*changes(tree)])()
        texts[ast.unparse(tree)] = None
    return [*texts][len(originals) :]


def real_rank(patience):
    """Be one rank of the real job. Exit with 0 only if all sums are right, and have the same bits on all ranks."""
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    judge = world.Dup()
    sys.path.insert(0, "")

    class OnTwoNodes(MPI.Intracomm):
        def Split_type(self, split_type, key=0):
            return self.Split(2 * self.rank // self.size, key)

    kinds = [MPI.Intracomm] + [OnTwoNodes] * ("Split_type" in Path("mutant.py").read_text())
    for size, kind in product(SIZES, kinds):
        comm = judge.Split(0 if world.rank < size else MPI.UNDEFINED)
        if comm:
            MPI.COMM_WORLD = comm.Dup()
            function = importlib.reload(importlib.import_module("mutant")).allreduce
            given = kind(comm.Dup())
            for length, call in product(LENGTHS, range(CALLS)):
                faulthandler.dump_traceback_later(patience, exit=True)
                terms = np.random.default_rng([length, call]).normal(size=(size, length)).astype("f")
                if call != 1:
                    buffer = np.empty(length, "f")
                buffer[:] = terms[comm.rank]
                function(given, buffer)
                if len({*comm.allgather(hash(tuple(buffer[:500].tolist())))}) > 1 or not np.allclose(
                    buffer, terms.sum(0), 0, 1e-5
                ):
                    os._exit(1)
        faulthandler.dump_traceback_later(20 * patience, exit=True)
        judge.Barrier()


def passes_under_mpi(folder, patience):
    line = ["hpcdist", "run", "-n", str(max(SIZES)), "--", sys.executable, "-m", "mpi4py", "-m", __spec__.name]
    command = [sys.executable, "-m", *line, "--rank", str(patience)]
    return subprocess.run(command, cwd=folder, capture_output=True).returncode == 0


def outcome(text):
    """Return the verdict, what real MPI has shown, and whether the two agree."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "mutant.py").write_text(text)
        line = ["hpcdist", "verify", "explicit:mutant.py:allreduce", "-n", ",".join(map(str, SIZES))]
        done = subprocess.run([sys.executable, "-m", *line], cwd=folder, capture_output=True, text=True)
        if done.returncode == 2:
            return "none", "not run", True
        passes = passes_under_mpi(folder, 60 if done.returncode == 0 else 3)
    if done.returncode == 0:
        result = "correct", "right sums" if passes else "wrong, or hangs", passes
    elif not passes:
        result = "wrong", "wrong, or hangs", True
    else:
        rule = next((rule for rule, words in FORBIDDEN.items() if re.search(words, done.stderr)), "")
        result = f"wrong: {rule}" if rule else "wrong", "right sums", bool(rule)
    if not result[2]:
        print(f"DISAGREEMENT: {result[:2]}\n{text}\n{done.stdout}{done.stderr}", flush=True)
    return result


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=300)
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--out", default="results/functions/mutants.md")
    parser.add_argument("--rank", type=float, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.rank:
        return real_rank(given.rank)
    assert outcome(STYLES["doubling"]) == ("correct", "right sums", True), "the real job must be able to pass"
    with ThreadPoolExecutor(given.jobs) as pool:
        counts = Counter(pool.map(outcome, mutants(given.seed, given.count)))
    rows = [[verdict, real, str(count)] for (verdict, real, _), count in sorted(counts.items())]
    method = METHOD.format(styles=len(STYLES), lengths=len(LENGTHS), **vars(given))
    write_report(given.out, "Mutated functions", method, ["Verdict", "Real MPI", "Functions"], rows)
    print(Path(given.out).read_text())
    has_disagreement = not all(agrees for _, _, agrees in counts)
    return int(has_disagreement or counts["none", "not run", True] > MOST_WITHOUT_VERDICT * given.count)


if __name__ == "__main__":
    sys.exit(main())
