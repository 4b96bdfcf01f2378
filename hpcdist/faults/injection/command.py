"""`hpcdist faults`: inject rank failures and check how the surviving ranks recover."""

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
from hpcdist.faults.injection.injector import KILL, STOP, Injector, inject_faults
from hpcdist.launch.launcher import environment, find, launch, own_memory
from hpcdist.util import atomic_files
from hpcdist.util.lazy_group import CONTEXT
from hpcdist.util.parameters import Parsed, reported
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import BYTES
from hpcdist.util.text_files import printable_lines

RECOVERY = "recovery"
EVICT_TIMEOUT = 1.0  # seconds after which the watchdog evicts a stopped rank

Event = tuple[int, str]  # (rank, WHEN)


def _event(text: str) -> Event:
    """Parse a --kill or --stop value of the form RANK@WHEN, such as 2@3, into the rank and the time of the fault."""
    rank, _, when = text.partition("@")
    if not (rank.isdecimal() and re.fullmatch(rf"\d+|{RECOVERY}|\d+(\.\d+)?s", when)):
        raise ValueError(
            f"expected RANK@WHEN, got {text!r}. WHEN is a step of the all-reduce (2@3), the recovery from another "
            f"failure (2@{RECOVERY}) or, with a COMMAND, a time in seconds (2@1.5s)"
        )
    return int(rank), when


def _slow(text: str) -> tuple[int, float]:
    """Parse a --slow value of the form RANK:FACTOR, such as 2:3, into the rank and its slowdown factor."""
    rank, _, factor = text.partition(":")
    if not (rank.isdecimal() and re.fullmatch(r"\d+(\.\d+)?", factor) and float(factor) >= 1):
        raise ValueError(f"expected RANK:FACTOR with a slowdown factor of at least 1, such as 2:3, got {text!r}")
    return int(rank), float(factor)


@click.group(context_settings=CONTEXT)
def faults() -> None:
    """Kill, stop or slow down ranks to test fault tolerance."""


# Options after COMMAND belong to that command, as with `hpcdist run`.
@faults.command(context_settings={"allow_interspersed_args": False})
@click.option("-n", "--ranks", type=click.IntRange(2), required=True, help="Number of ranks to launch.")
@click.option("--algorithm", default="ring", help="All-reduce algorithm to test.")
@click.option("--nbytes", type=BYTES, default="1MiB", help="Size of the all-reduce buffer.")
@click.option(
    "--kill",
    "kills",
    type=Parsed("RANK@WHEN", _event),
    multiple=True,
    help="Kill a rank with SIGKILL: 2@3 kills rank 2 at step 3 of the all-reduce, and 2@recovery kills it during the "
    "recovery from another failure. With a COMMAND, give a time instead, such as 2@1.5s. Can be repeated.",
)
@click.option(
    "--stop",
    "stops",
    type=Parsed("RANK@WHEN", _event),
    multiple=True,
    help="Suspend a rank with SIGSTOP to simulate a hang. WHEN has the same forms as for --kill. Can be repeated.",
)
@click.option(
    "--slow",
    type=Parsed("RANK:FACTOR", _slow),
    help="Make a rank take FACTOR times as long for each step of the all-reduce, and report the effect.",
)
@click.option(
    "--timeout",
    type=click.FloatRange(1),
    default=60.0,
    help="Time limit for the job, in seconds. With a COMMAND, it counts from the last fault.",
)
@click.option(
    "--json",
    "out",
    type=click.Path(dir_okay=False, allow_dash=True),
    help="Write the result as JSON to this file. Give - to write it to stdout.",
)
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
    """Inject faults into an all-reduce and check the result on the surviving ranks.

    This command launches the ranks itself, as `hpcdist run --survive` does. It exits with 0 only if the expected ranks
    survive and all of them have the correct result.

        hpcdist faults run -n 5 --algorithm ring --kill 2@3 --kill 4@recovery

    Given a COMMAND, it injects the faults into that program instead and returns the program's exit code:

        hpcdist faults run -n 4 --kill 1@5s -- hpcdist train
    """
    events = [(rank, KILL, when) for rank, when in kills] + [(rank, STOP, when) for rank, when in stops]
    hit = {rank for rank, _, _ in events}
    if len(hit) < len(events) or not (hit | ({slow[0]} if slow else set())) < set(range(ranks)):
        named = ", ".join(str(rank) for rank, *_ in [*events, *([slow] if slow else [])])
        raise ValueError(
            f"--kill, --stop and --slow must name ranks from 0 to {ranks - 1}, kill or stop each rank at most once, "
            f"and leave one rank unaffected; got ranks {named}"
        )
    if wrong := [when for _, _, when in events if when.endswith("s") != bool(command)]:
        raise ValueError(
            "WHEN in --kill and --stop must be a time such as 1.5s with a COMMAND, and a step number or "
            f"{RECOVERY!r} without one; got {wrong[0]!r}"
        )
    if command and (slow or out):
        raise ValueError("--slow and --json apply only to the built-in all-reduce; leave them out, or the COMMAND")
    if command:
        sys.exit(
            _run_command([Injector(rank, how, float(when[:-1])) for rank, how, when in events], ranks, command, timeout)
        )
    algorithms.check(algorithm)
    call = {"algorithm": algorithm, "events": {rank: (how, _step(when)) for rank, how, when in events}}
    result = {
        "ranks": ranks,
        "algorithm": algorithm,
        "nbytes": nbytes,
        **run_with_faults(ranks, nbytes, [call], timeout, slow),
    }
    result["recovery_s"] = max(result["recovery_s"], default=0.0)
    _report(result, bool(events), out)
    sys.exit(int(result["wrong"] > 0 or result["survivors"] != sorted(set(range(ranks)) - hit)))


def _step(when: str) -> int:
    return -1 if when == RECOVERY else int(when)


def _report(result: Mapping[str, Any], lost: bool, out: str | None) -> None:
    """Print the outcome of a fault-injection test, and write it as JSON to the file `out` if one is given.

    If `out` is "-", print only the JSON. `lost` is whether any rank was killed or stopped.
    """
    if out == "-":
        click.echo(json.dumps(result))
        return
    survivors = ", ".join(map(str, result["survivors"]))
    click.echo(f"{result['algorithm']}: ranks {survivors} survived, {result['wrong']} elements wrong")
    if lost:
        click.echo(f"recovered {digits(1e3 * result['recovery_s'])} ms after the failure was detected")
    for line in result["said"]:
        click.echo(line)
    if result["slow_s"]:
        usual, slow = (digits(1e3 * result[name]) for name in ("usual_s", "slow_s"))
        click.echo(f"an all-reduce took {usual} ms normally and {slow} ms with the slow rank")
    if out:
        atomic_files.write_text(Path(out), json.dumps(result) + "\n")


def _run_command(strikes: Sequence[Injector], ranks: int, command: Sequence[str], timeout: float) -> int:
    """Launch a user's command, inject faults into its ranks and return its exit code."""
    argv, where = launch_command(ranks, command)
    with subprocess.Popen(argv, env=where) as job:
        try:
            inject_faults(job.pid, strikes, ranks)
            return job.wait(timeout)
        except TimeoutError as error:
            job.terminate()
            raise click.ClickException(str(error)) from None
        except subprocess.TimeoutExpired:
            job.terminate()
            raise click.ClickException(f"the surviving ranks did not finish within {timeout:g} s (--timeout)") from None


def launch_command(ranks: int, command: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """Return the command line and environment that launch `command` as a job that survives rank failures."""
    launcher, cores = find(None), len(os.sched_getaffinity(0))
    argv, variables = launch(launcher, ranks, command, cores, root=os.geteuid() == 0, survive=True)
    return argv, environment(os.environ, variables | own_memory(launcher), terminal=False)


def run_with_faults(
    ranks: int,
    nbytes: int,
    calls: Sequence[Mapping[str, Any]],
    timeout: float = 60.0,
    slow: tuple[int, float] | None = None,
) -> dict[str, Any]:
    """Launch a job that runs a series of all-reduces with injected faults, and return its results.

    Args:
        ranks: Number of ranks to launch.
        nbytes: Buffer size in bytes.
        calls: One mapping per all-reduce, with the keys `algorithm` and `events`. `events` maps a rank to a pair of
            "kill" or "stop" and a schedule step; step -1 means during recovery.
        timeout: Time limit for the job, in seconds.
        slow: A rank and its slowdown factor, applied in extra all-reduces after `calls`.

    Returns:
        A dict with `wrong` (number of incorrect elements), `survivors`, `recovery_s` (one time per call that lost
        ranks), `usual_s` and `slow_s` (all-reduce time without and with the slow rank; 0 if `slow` is None) and `said`
        (the watchdog's messages about stopped ranks).

    Raises:
        click.ClickException: No suitable MPI was found, the job timed out, or no rank finished.
    """
    with tempfile.TemporaryDirectory(prefix="hpcdist-faults-") as folder:
        task, found = Path(folder) / "task.json", Path(folder) / "found.json"
        task.write_text(json.dumps({"nbytes": nbytes, "calls": calls, "slow": slow, "out": str(found)}))
        argv, where = launch_command(ranks, [sys.executable, "-m", "hpcdist.faults.injection.job", str(task)])
        if any(how == STOP for call in calls for how, _ in call["events"].values()):
            where |= {"HPCDIST_TIMEOUT": str(EVICT_TIMEOUT), "HPCDIST_TIMEOUT_ACTION": "evict"}
        try:
            done = subprocess.run(argv, env=where, capture_output=True, text=True, timeout=timeout, check=False)
        except subprocess.TimeoutExpired:
            raise click.ClickException(f"the surviving ranks did not finish within {timeout:g} s (--timeout)") from None
        if not found.exists():
            why = f"no rank finished; mpirun exited with {done.returncode}:"
            raise click.ClickException(printable_lines(why, *done.stderr.strip().splitlines()))
        reports = dict.fromkeys(re.findall(r"^hpcdist: (rank .* is stopped.*)$", done.stderr, re.MULTILINE))
        return {**json.loads(found.read_text()), "said": [*reports]}
