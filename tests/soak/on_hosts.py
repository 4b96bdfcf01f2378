"""Run the CLI on lossless virtual hosts, under Open MPI or MPICH, and write Markdown reports."""

import os
import subprocess
import sys
from pathlib import Path

from hpcdist import __version__
from hpcdist.sweep.reader import read_json
from hpcdist.sweep.record import Record, compared, grouped, ranked
from hpcdist.tools.bench.harness import launch
from hpcdist.tools.bench.harness.peers import MPICH, OPEN_MPI, Peer
from hpcdist.tools.bench.harness.report import table
from hpcdist.tools.cluster.plan import network

THIS_MPI = Peer(OPEN_MPI, Path(sys.executable), "")


def libraries(mpich_environment):
    return THIS_MPI, Peer(MPICH, Path(mpich_environment, "bin", "python").absolute(), "")


def hosts(count, mbit):
    return launch.cluster(f"soak{os.getpid()}", network(count, mbit * 10**6, lossless=True))


def hpcdist(place, library, ranks, arguments, folder, **variables):
    """Run `hpcdist ARGUMENTS` in `folder`, with one rank on each of the first hosts of `place`."""
    (process,) = place.ranks(library, ranks, ["-m", "hpcdist", *arguments.split()])
    environment = os.environ | process.variables | {name: str(value) for name, value in variables.items()}
    done = subprocess.run(process.argv, env=environment, cwd=folder, capture_output=True, text=True, timeout=1800)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def sweep(
    place: launch.Place, library: Peer, ranks: int, options: str, folder: Path, **variables: object
) -> dict[int, list[Record]]:
    """Run `hpcdist sweep OPTIONS` in `folder`, and return each size's results, fastest first."""
    hpcdist(place, library, ranks, f"sweep {options} --json sweep.json", folder, **variables)
    head, records = read_json(folder / "sweep.json")
    for reason in head["left_out"]:
        print(reason)
    return {nbytes: ranked(results) for nbytes, results in grouped(compared(records), lambda row: row.nbytes).items()}


def write_report(path, title, method, header, rows):
    lines = [f"# {title}", "", f"{method} Measured with hpcdist {__version__}.", "", *table(header, rows)]
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text("\n".join(lines))
