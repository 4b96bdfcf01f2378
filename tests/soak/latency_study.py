"""Time the three algorithms, "auto", Open MPI and MPICH on 2 to 16 virtual hosts whose links have a latency."""

import csv
import json
import os
import subprocess
import sys
from pathlib import Path

from hpcdist.tools.bench.harness import launch
from hpcdist.tools.cluster import plan
from soak.latency_report import LATENCY, RATE, SLOWDOWN, write_reports
from soak.on_hosts import libraries

SIZES = [1 << 10, 16 << 10, 64 << 10, 256 << 10, 1 << 20]
MPICH_HOSTS = 4, 6, 8, 13, 16
NO_RENDEZVOUS = {
    f"OMPI_MCA_btl_tcp_{name}": str(2 << 20) for name in ("eager_limit", "rndv_eager_limit", "max_send_size")
}


def job(place, library, hosts, cases, sizes, variables=()):
    program = [str(Path(__file__).with_name("latency_job.py")), cases, json.dumps(sizes)]
    (process,) = place.ranks(library, hosts, program)
    environment = os.environ | process.variables | dict(variables)
    done = subprocess.run(
        process.argv, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=600
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout.rpartition("rows")[2])


def main(mpich_environment, folder):
    open_mpi, mpich = libraries(mpich_environment)
    network = plan.with_latency(plan.network(16, RATE), LATENCY, SLOWDOWN)
    Path(folder).mkdir(parents=True, exist_ok=True)
    with launch.cluster(f"soak{os.getpid()}", network) as place, Path(folder, "times.csv").open("w") as file:
        table = csv.writer(file, lineterminator="\n")
        table.writerow(["hosts", "bytes", "case", "least_ms", "median_ms", "most_ms"])
        for hosts in MPICH_HOSTS:
            table.writerows(job(place, mpich, hosts, "forced_mpich", SIZES[:3]))
        for hosts in range(2, 17):
            print(hosts, "hosts", flush=True)
            table.writerows(job(place, open_mpi, hosts, "as_they_come", SIZES))
            table.writerows(job(place, open_mpi, hosts, "forced_open_mpi", SIZES, NO_RENDEZVOUS))
            file.flush()
    write_reports(Path(folder))


if __name__ == "__main__":
    main(*sys.argv[1:])
