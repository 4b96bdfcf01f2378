"""`hpcdist faults`: ranks that die, stop or are slow, and what becomes of the others."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from hpcdist import algorithms
from hpcdist.faults.injection.injector import KILL, STOP, Injector, strike
from hpcdist.kernels.jit import SWITCH
from hpcdist.mpi.launcher import environment, find, launch, own_memory
from hpcdist.util import atomic_files
from hpcdist.util.lazy_group import CONTEXT
from hpcdist.util.parameters import Parsed, reported
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import BYTES

RECOVERY = "recovery"
NOTICED = 1.0  # seconds after which a rank that is stopped is ended

Event = tuple[int, str]  # rank, and when


def _event(text: str) -> Event:
    """RANK@WHEN."""
    rank, _, when = text.partition("@")
    if not (rank.isdecimal() and re.fullmatch(rf"\d+|{RECOVERY}|\d+(\.\d+)?s", when)):
        raise ValueError(
            f"{text!r} is no rank and when it is hit: in a step of the sum as 2@3, in the {RECOVERY} from another loss "
            f"as 2@{RECOVERY}, or after so many seconds of a program of yours as 2@1.5s"
        )
    return int(rank), when


def _slow(text: str) -> tuple[int, float]:
    """RANK:FACTOR."""
    rank, _, factor = text.partition(":")
    if not (rank.isdecimal() and re.fullmatch(r"\d+(\.\d+)?", factor) and float(factor) >= 1):
        raise ValueError(f"{text!r} is no rank with how many times as long it takes, at least 1, such as 2:3")
    return int(rank), float(factor)


@click.group(context_settings=CONTEXT)
def faults() -> None:
    """Ranks that die, stop or are slow, and what becomes of the others."""


# What follows COMMAND is its own, as with `hpcdist run`.
@faults.command(context_settings={"allow_interspersed_args": False})
@click.option("-n", "--ranks", type=click.IntRange(2), required=True, help="How many to start.")
@click.option("--algorithm", default="ring", show_default=True, help="Of the all-reduce.")
@click.option("--nbytes", type=BYTES, default="1MiB", show_default=True, help="Of the buffer.")
@click.option("--kill", "kills", type=Parsed("RANK@WHEN", _event), multiple=True, help="Kill a rank; may be repeated.")
@click.option("--stop", "stops", type=Parsed("RANK@WHEN", _event), multiple=True, help="Stop one, as SIGSTOP does.")
@click.option("--slow", type=Parsed("RANK:FACTOR", _slow), help="Let one take so many times as long for each step.")
@click.option(
    "--timeout", type=click.FloatRange(1), default=60.0, show_default=True, help="Seconds until all is ended."
)
@click.option("--json", "out", type=click.Path(dir_okay=False, allow_dash=True), help="File for what came of it, or -.")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@reported(OSError)
def run(
    ranks: int,
    algorithm: str,
    nbytes: int,
    kills: tuple[Event, ...],
    stops: tuple[Event, ...],
    slow: tuple[int, float] | None,
    timeout: float,
    out: str | None,
    command: tuple[str, ...],
) -> None:
    """Add up numbers on all ranks, hit some meanwhile, and see that the others end with the right sum.

    It starts the ranks itself, by an Open MPI with ULFM. Exits with 0 only if all that are left were right.

        hpcdist faults run -n 5 --algorithm ring --kill 2@3 --kill 4@recovery

    With a COMMAND it starts that instead, and exits as it does:

        hpcdist faults run -n 4 --kill 1@5s -- hpcdist train
    """
    events = [(rank, KILL, when) for rank, when in kills] + [(rank, STOP, when) for rank, when in stops]
    hit = {rank for rank, _, _ in events}
    if len(hit) < len(events) or not (hit | ({slow[0]} if slow else set())) < set(range(ranks)):
        said = ", ".join(str(rank) for rank, _, _ in events)
        raise ValueError(f"of {ranks} ranks, {said} cannot be killed or stopped, each once, with one left")
    if wrong := [when for _, _, when in events if when.endswith("s") != bool(command)]:
        raise ValueError(f"{wrong[0]}: give seconds, as 1.5s, for a COMMAND of yours, and steps for the sum")
    if command:
        sys.exit(
            _around([Injector(rank, how, float(when[:-1])) for rank, how, when in events], ranks, command, timeout)
        )
    algorithms.check(algorithm)
    call = {"algorithm": algorithm, "events": {rank: (how, _step(when)) for rank, how, when in events}}
    result = {"ranks": ranks, "algorithm": algorithm, "nbytes": nbytes, **play(ranks, nbytes, [call], timeout, slow)}
    result["recovery_s"] = max(result["recovery_s"], default=0.0)
    _tell(result, bool(events), out)
    sys.exit(int(result["wrong"] > 0 or result["survivors"] != sorted(set(range(ranks)) - hit)))


def _step(when: str) -> int:
    return -1 if when == RECOVERY else int(when)


def _tell(result: Mapping[str, Any], lost: bool, out: str | None) -> None:
    """Print what came of it, or write it to a file as well."""
    if out == "-":
        click.echo(json.dumps(result))
        return
    left = ", ".join(map(str, result["survivors"]))
    click.echo(f"{result['algorithm']}: ranks {left} are left, {result['wrong']} elements wrong")
    if lost:
        click.echo(f"they went on {digits(1e3 * result['recovery_s'])} ms after they heard of a loss")
    for line in result["said"]:
        click.echo(line)
    if result["slow_s"]:
        usual, slow = (digits(1e3 * result[name]) for name in ("usual_s", "slow_s"))
        click.echo(f"a sum took {usual} ms, and {slow} ms with the slow rank")
    if out:
        atomic_files.write_text(Path(out), json.dumps(result) + "\n")


def _around(strikes: Sequence[Injector], ranks: int, command: Sequence[str], timeout: float) -> int:
    """Start a command on all ranks, and let things happen to them; its exit code."""
    argv, where = launched(ranks, command)
    with subprocess.Popen(argv, env=where) as job:
        strike(job.pid, strikes, ranks)
        try:
            return job.wait(timeout)
        except subprocess.TimeoutExpired:
            job.terminate()
            raise click.ClickException(f"the ranks that were left had not ended after {timeout:g} s") from None


def launched(ranks: int, command: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """A command line that starts ranks which outlive others, and its environment."""
    launcher, cores = find(None), len(os.sched_getaffinity(0))
    argv, variables = launch(launcher, ranks, command, cores, root=os.geteuid() == 0, survive=True)
    return argv, environment(os.environ, variables | own_memory(launcher), terminal=False)


def play(
    ranks: int,
    nbytes: int,
    calls: Sequence[Mapping[str, Any]],
    timeout: float = 60.0,
    slow: tuple[int, float] | None = None,
) -> dict[str, Any]:
    """Start ranks, and let them add up numbers, again and again, while some are hit.

    Args:
        ranks: How many to start.
        nbytes: Of the buffer.
        calls: For each, its `algorithm`, and `events`: by rank, whether it is killed or stopped, and in which step; -1
            for in the recovery.
        timeout: After which they must have ended [s].
        slow: A rank, and how many times as long it takes for each step, in sums after all these.

    Returns:
        `wrong` elements, `survivors`, `recovery_s` of each call that lost ranks, `usual_s` and `slow_s` of sums without
        and with the slow rank, 0 without one, and what the watchdog has `said` of ranks that were stopped.

    Raises:
        click.ClickException: there is no such MPI, or the ranks did not come to the end.
    """
    with tempfile.TemporaryDirectory(prefix="hpcdist-faults-") as folder:
        task, found = Path(folder) / "task.json", Path(folder) / "found.json"
        task.write_text(json.dumps({"nbytes": nbytes, "calls": calls, "slow": slow, "out": str(found)}))
        argv, where = launched(ranks, [sys.executable, "-m", "hpcdist.faults.injection.job", str(task)])
        where.setdefault(SWITCH, "0")  # compiled code takes seconds to load, which a rank that dies will not need
        if any(how == STOP for call in calls for how, _ in call["events"].values()):
            where |= {"HPCDIST_TIMEOUT": str(NOTICED), "HPCDIST_TIMEOUT_ACTION": "evict"}
        try:
            done = subprocess.run(argv, env=where, capture_output=True, text=True, timeout=timeout, check=False)
        except subprocess.TimeoutExpired:
            raise click.ClickException(f"the ranks that were left had not ended after {timeout:g} s") from None
        if not found.exists():
            why = f"no rank came to the end; mpirun exited with {done.returncode}:\n{done.stderr.strip()}"
            raise click.ClickException(why)
        said = dict.fromkeys(re.findall(r"^hpcdist: (rank .* is stopped.*)$", done.stderr, re.MULTILINE))
        return {**json.loads(found.read_text()), "said": [*said]}
