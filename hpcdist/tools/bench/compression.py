"""`hpcdist bench compression`: the time of a step with each gradient codec, on slow links."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import psutil
from numpy.typing import NDArray

from hpcdist.mpi.collective_errors import agree, on_all
from hpcdist.sgd.reduction.break_even import Cost
from hpcdist.sweep.timing import paired
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.jobs import measure_on
from hpcdist.tools.bench.harness.processes import Process
from hpcdist.tools.bench.harness.report import PAIRED, Report, Row, benchmark, milliseconds, ratio
from hpcdist.tools.cluster import plan
from hpcdist.util.launcher_variables import started
from hpcdist.util.sizes import format_bytes

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdist.sgd.reduction.trial import Trial

DENSE = "none"
UNLIMITED = 40 * 10**9  # bit/s; the virtual hosts' cores cannot fill such a link
COMPUTATION = 0.1  # of a step, relative to its communication without a codec

METHOD = f"""{PAIRED}

A ring all-reduces the float32 gradients of 8 square matrices, in buckets of 1 MiB of message data. A sample is one
step, and a round covers all codecs at all link rates. All ranks must first get the same bits with each codec. Under
`srun` or `mpirun`, the links keep their own rate.

- **Payload** is the message data that rank 0 sends in a step. **On the wire** is the traffic of its busiest network
  interface, with headers and acknowledgements. The share of the uncompressed size is in parentheses.
- **Communication** is the time of a step without computation.
- **Predicted / measured** compares that time with the cost model of `hpcdist compression`, which is calibrated on the
  times without a rate limit.
- **Step** includes computation that lasts {COMPUTATION:g} times the uncompressed communication. The computation is a
  sleep, because a GPU would also leave the CPU cores free.
- **Speedup** is the time of an uncompressed step divided by the codec's."""


def rows(comm: MPI.Intracomm, nbytes: int, rates: Sequence[int], rounds: int, seconds: float) -> Iterator[Row]:
    """Yield a row for each codec, at each of `rates` and without a limit. Only virtual hosts may have `rates`."""
    from hpcdist.sgd.reduction.methods import METHODS
    from hpcdist.sgd.reduction.trial import Trial, cores_of

    trials = {codec: Trial(comm, "" if codec == DENSE else codec, nbytes) for codec in (DENSE, *METHODS)}
    wires = {codec: _bytes_on_wire(trial) for codec, trial in trials.items()}
    for codec, trial in trials.items():
        result = trial.gradient.tobytes()
        agree(comm, result == comm.bcast(result), f"wrong result with codec {codec}: it differs from that of rank 0")

    links = dict.fromkeys([*rates, UNLIMITED], 0.0)
    alone = _step_times(comm, trials, links, rounds, 0.8 * seconds)
    computation = {rate: COMPUTATION * float(np.median(alone[rate, DENSE])) for rate in links}
    steps = _step_times(comm, trials, computation, rounds, 0.2 * seconds)
    payloads = {codec: trial.payload for codec, trial in trials.items()}
    cores = cores_of(comm)
    for (rate, codec), times in alone.items():
        buckets = len(trials[codec].reducer.buckets)
        cost = Cost(payloads[codec], float(np.median(alone[UNLIMITED, codec])), buckets, cores)
        yield {
            "link": "no limit" if rate == UNLIMITED else plan.format_rate(rate),
            "codec": codec,
            "payload": _with_share(payloads, codec),
            "on the wire": _with_share(wires, codec),
            "communication": milliseconds(times),
            "predicted / measured": "" if rate == UNLIMITED else ratio(cost.took(rate), times),
            "step": milliseconds(steps[rate, codec]),
            "speedup": ratio(steps[rate, DENSE], steps[rate, codec]),
        }
    for trial in trials.values():
        trial.reducer.close()


def _step_times(
    comm: MPI.Intracomm, trials: Mapping[str, Trial], computation: Mapping[int, float], rounds: int, seconds: float
) -> dict[tuple[int, str], NDArray]:
    """Return the times by link rate and codec. `computation` has a step's seconds of sleep at each rate. Collective."""
    keys = {f"{codec} at {rate}": (rate, codec) for rate in computation for codec in trials}
    cases = {name: partial(trials[codec].run, computation[rate]) for name, (rate, codec) in keys.items()}
    current = UNLIMITED

    def limit(rate: int) -> None:
        nonlocal current
        if rate != current:
            on_all(comm, Process(plan.shape("eth0", rate, "change")).output)
            current = rate

    times = paired(comm, cases, rounds, seconds, fill=0, before=lambda name: limit(keys[name][0]))
    limit(UNLIMITED)
    return {key: times[name] for name, key in keys.items()}


def _bytes_on_wire(trial: Trial) -> int:
    """Run one step, and return the bytes that this host has sent on its busiest network interface. Collective."""
    trial.comm.Barrier()
    before = psutil.net_io_counters(pernic=True)
    trial.run()
    trial.comm.Barrier()
    after = psutil.net_io_counters(pernic=True)
    return max((after[name].bytes_sent - before[name].bytes_sent for name in {*before} & {*after} - {"lo"}), default=0)


def _with_share(sizes: Mapping[str, int], codec: str) -> str:
    return f"{format_bytes(sizes[codec])} (1/{sizes[DENSE] / sizes[codec]:.3g})" if sizes[codec] else format_bytes(0)


@benchmark("compression", "compression", "Gradient compression on slow links", METHOD)
@options.size("--nbytes", "8MiB", "Total size of the gradients.")
@options.numbers("--hosts", "8", "Comma-separated virtual host counts, with one rank per host.")
@options.rates("50mbit,200mbit,750mbit,1gbit,1500mbit")
@options.rounds(25, "Maximum number of rounds. A round times every codec at every link rate.")
@options.seconds(240, "Approximate time for each host count, in seconds.")
def command(
    report: Report, nbytes: int, hosts: Sequence[int], rates: Sequence[int], rounds: int, seconds: float
) -> None:
    """Compare steps with each gradient codec and uncompressed steps on slow links."""
    if started(os.environ):  # never throttle the links of real hosts
        rates = ()
    measure_on(report, partial(rows, nbytes=nbytes, rates=rates, rounds=rounds, seconds=seconds), (), hosts, UNLIMITED)
