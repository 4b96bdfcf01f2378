"""The `hpcdist analyze` command."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from hpcdist.errors import ScheduleError
from hpcdist.simulate import libraries, nccl, topology_file
from hpcdist.simulate.topology import PRESETS
from hpcdist.tools.analyze import logs, report
from hpcdist.tools.analyze.fit import fitted_topology
from hpcdist.tools.analyze.hosts import saved
from hpcdist.tools.analyze.logs.sweeps import summarized
from hpcdist.tools.analyze.machine import Given
from hpcdist.tools.analyze.verdict import NORMAL, NOT_NORMAL, UNDECIDED, Analysis, cross_checked, judge
from hpcdist.util import atomic_files
from hpcdist.util.parameters import Finite, reported
from hpcdist.util.text_files import TextFileError, printable

FILE = click.Path(dir_okay=False, path_type=Path)
COUNT = click.IntRange(1, libraries.MAX_RANKS)
MOST_PANELS = 24


@click.command()
@click.argument(
    "log", nargs=-1, required=True, type=click.Path(exists=True, dir_okay=False, allow_dash=True, path_type=Path)
)
@click.option("--topology", help=f"The machine: {', '.join(PRESETS)}, or a topology file.  [default: from the log]")
@click.option("--nics", type=click.IntRange(1, 64), help="NICs per host, if they differ from the topology's.")
@click.option(
    "--nic-gbit", type=Finite(0.001, 1e5), help="Rate of one NIC in Gbit/s, if it differs from the topology's."
)
@click.option("-n", "--ranks", type=COUNT, help="Number of ranks, if the log does not say.")
@click.option("--ranks-per-host", type=COUNT, help="Ranks per host, if the log does not say.")
@click.option("--same-host", is_flag=True, help="The two ranks of a point-to-point test were on one host.")
@click.option("--collective", type=click.Choice(nccl.COLLECTIVES), help="The collective, if the log does not say.")
@click.option(
    "--algorithm",
    "algorithms",
    type=click.Choice(nccl.ALGORITHMS, case_sensitive=False),
    multiple=True,
    help="An algorithm that NCCL_ALGO allowed in the run. Repeatable.",
)
@click.option(
    "--protocol",
    type=click.Choice([*nccl.PROTOCOLS], case_sensitive=False),
    help="The protocol that NCCL_PROTO forced.",
)
@click.option("--table", type=click.IntRange(1), help="Analyze only this table of the log, counted from 1.")
@click.option("--heat-map", is_flag=True, help="When hosts are compared, also print the rate of each pair of hosts.")
@click.option("--figure", type=FILE, help="Plot measured and expected bandwidth to this .png or .svg file.")
@click.option("--write-topology", type=FILE, help="Write a topology file that is fitted to the log, for `simulate`.")
@click.option(
    "--json",
    "out",
    type=click.Path(dir_okay=False, allow_dash=True),
    help="Write the results as JSON to this file. Give - to print the JSON to stdout instead of the report.",
)
@reported(ScheduleError)
def analyze(
    log: tuple[Path, ...],
    table: int | None,
    heat_map: bool,
    figure: Path | None,
    write_topology: Path | None,
    out: str | None,
    **hardware: Any,
) -> None:
    """Judge whether LOG, the output of nccl-tests, OSU, IMB or `hpcdist sweep`, is normal for its machine.

    Prints the measured and the expected time of each size, a verdict, and possible causes of a low bandwidth. LOG may
    be - for standard input. The exit code is 0 if the result is normal, 1 if it is not, and 2 if there is no verdict.

        hpcdist analyze all_reduce.log --nics 8 --nic-gbit 400

    If the logs repeat a test on different hosts, the hosts are compared with each other instead. The report names the
    slow or failing hosts, links and racks, and ends with a line for sbatch --exclude.

        hpcdist analyze pairs/*.log --heat-map

    A log may be compressed, and may hold several runs, launcher prefixes and other output. Sizes that OSU and IMB print
    per rank are converted to totals: those of all-gather, all-to-all, gather, scatter, and Reduce_scatter of IMB 2019
    and later. A GPU sweep's other algorithms are compared with its NCCL rows, by their times in place.

    The limit on measured / expected time for NCCL between hosts is 1.25 from 64 MiB, 1.7 from 16 MiB, 2.5 from 2 MiB
    and 3.4 below. In one host it is 1.25 from 16 MiB and 1.5 below. For MPI it is 1.33 from 1 MiB, 2 from 16 KiB and
    2.5 below. It grows with the latency of the smallest sizes, which may be 3 times the expected one, or 6 times for
    NCCL on an unknown network. The largest size and all from 256 MiB must reach 75 % of the expected bandwidth. From
    2 MiB, the times in place and the cycles of nccl-tests count too.

    The largest sizes are not normal beyond 3 times the expected latency plus 1.35 times the transfer time (2.5 times
    for MPI's collectives). There is no verdict between that and the limit, if the sizes are too small, if a healthy and
    a faulty machine fit equally well, or if the simulator has no model, as for gather.

    A result is also not normal if the run failed, values are wrong, or only some hosts use RDMA. On GPUs, only NCCL's
    collectives and a pair of ranks on two hosts get a verdict. No preset knows your processor, so host buffers are
    judged only against the link rate, unless you write a topology file.

    A GPU sweep or a full nccl-tests log names the GPU, which selects a preset; other logs need --topology.
    --write-topology fits the log's table with the most ranks.
    """
    given = Given(**{name: value for name, value in hardware.items() if value})
    if given.topology and given.topology not in PRESETS and not Path(given.topology).is_file():
        raise ValueError(f"there is no topology {given.topology}; choose from {', '.join(PRESETS)}, or name a file")
    try:
        tables, unread = _read(log)
        if not table and saved.are_comparable(tables):
            if figure or write_topology:
                raise ValueError("--figure and --write-topology apply to one table here; choose it with --table")
            if any(hardware.values()):
                click.echo("hosts are compared without a model; the machine's options need --table", err=True)
            comparison = saved.compare(tables, unread)
            _print(comparison.text(heat_map), comparison.figures(), out)
            sys.exit(comparison.exit_code)
        if unread:
            raise ValueError(unread[0])
        if heat_map:
            raise ValueError("--heat-map needs logs of one test on different hosts, with host names, and no --table")
        curves = [curve for _, curve in tables]
        if len(log) > 1:
            for name, curve in tables:
                curve.notes.append(f"from {name}")
        if table and table > len(curves):
            raise ValueError(f"--table must be at most {len(curves)}, the number of tables in the log, got {table}")
        found = [judge(curve, given) for curve in (curves[table - 1 : table] if table else curves)]
        if len(log) == 1:  # separate logs may be from before and after a repair
            found = cross_checked(found)
        blocks = ("\n".join(map(printable, report.text(each))) for each in found)
        _print("\n\n".join(blocks), [report.figures(each) for each in found], out)
        if figure:
            if len(found) > MOST_PANELS:
                raise ValueError(
                    f"--figure draws at most {MOST_PANELS} tables, got {len(found)}; choose one with --table"
                )
            report.draw(found, figure)
        if write_topology:
            _write_topology(found, write_topology)
    except BrokenPipeError:
        raise
    except OSError as error:
        raise ValueError(error) from None  # the exit code 1 is reserved for the verdict
    verdicts = {each.verdict for each in found}
    sys.exit(1 if NOT_NORMAL in verdicts else 2 if UNDECIDED in verdicts or NORMAL not in verdicts else 0)


def _read(files: Sequence[Path]) -> tuple[list[saved.Table], list[str]]:
    """Return the tables of all logs, and the errors of the logs without one."""
    tables: list[saved.Table] = []
    unread = []
    for file in dict.fromkeys(files):
        try:
            curves = logs.read(Path("/dev/stdin") if str(file) == "-" else file)
        except TextFileError as error:
            unread.append(str(error))
        else:
            tables += [(printable(file), curve) for curve in summarized(curves)]
    return tables, unread


def _print(text: str, figures: object, out: str | None) -> None:
    """Print the report, and write the JSON to `out`. For "-", print the JSON instead."""
    document = json.dumps(figures, indent=1)
    click.echo(document if out == "-" else text)
    if out and out != "-":
        atomic_files.write_text(Path(out), document + "\n")


def _write_topology(found: list[Analysis], path: Path) -> None:
    """Fit a topology to the table with the most ranks and sizes, and write it to `path`."""
    if not (judged := [(each, each.machine) for each in found if each.machine]):
        raise ValueError("--write-topology needs a table whose machine is known")
    best, machine = max(judged, key=lambda pair: (pair[1].ranks, len(pair[0].curve.points)))
    comment = f"# Fitted by hpcdist analyze to {printable(best.curve.title)}. Raise hosts to simulate a larger job.\n"
    atomic_files.write_text(path, comment + topology_file.to_toml(fitted_topology(best, machine)))
    click.echo(f"wrote {printable(path)}", err=True)
