"""Rank program of `hpcdist bench compression`: time synthetic training steps with each codec."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import numpy as np
import psutil
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.mpi.collective_errors import on_all
from hpcdist.sgd.reduction.methods import METHODS
from hpcdist.sgd.reduction.trial import Trial, cores_of
from hpcdist.tools.bench.compression.report import DENSE, FAST, KERNELS, CompressionResult, Part
from hpcdist.tools.bench.harness import rank_results, sampling
from hpcdist.tools.bench.harness.processes import Process
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.cluster import plan
from hpcdist.util.sampling import Spread


def _wire(trial: Trial) -> int:
    """Run one synthetic training step; return the bytes this host sent on its busiest network interface. Collective."""
    before = _sent()
    trial.step()
    trial.comm.Barrier()
    return max((after - before.get(name, 0) for name, after in _sent().items()), default=0)


def _sent() -> dict[str, int]:
    """Return the cumulative bytes sent by each network interface except loopback."""
    return {name: found.bytes_sent for name, found in psutil.net_io_counters(pernic=True).items() if name != "lo"}


def _at(comm: MPI.Intracomm, rate: int, steps: Mapping[str, Callable[[], float]]) -> dict[str, float]:
    """Time one step per codec with links limited to `rate` bit/s (0 leaves them unchanged). Collective."""
    _limit(comm, rate)
    found = {codec: step() for codec, step in steps.items()}
    _limit(comm, rate and FAST)
    return found


def _limit(comm: MPI.Intracomm, rate: int) -> None:
    if rate:
        on_all(comm, Process(plan.shape("eth0", rate, "change")).output)


def work(found: ResultCollector[Part], nbytes: int, rates: Sequence[int], rounds: int, seconds: float) -> None:
    """Time synthetic training steps with every compression codec at every link rate. Collective over all ranks.

    Each round covers all combinations, because CPU speed can drift by 20 % from one minute to the next.
    """
    comm, own = found.comm, cores_of(found.comm)
    trials = {codec: Trial(comm, "" if codec == DENSE else codec, nbytes) for codec in (DENSE, *METHODS)}
    wires = {codec: _wire(trial) for codec, trial in trials.items()}  # doubles as the warm-up step

    def measure(computes: Mapping[int, float], seconds: float) -> dict[int, dict[str, NDArray]]:
        """Return the step times in seconds as `times[link rate][codec]`, an array with one entry per round.

        `computes` maps each link rate to the seconds of emulated computation in a step.
        """
        cases = {
            str(rate): partial(_at, comm, rate, {codec: partial(trial.step, length) for codec, trial in trials.items()})
            for rate, length in computes.items()
        }
        times = sampling.rounds(cases, sampling.until(comm, 3, rounds, seconds))
        return {
            rate: {codec: np.array([each[codec] for each in times[str(rate)]]) for codec in trials} for rate in computes
        }

    alone = measure(dict.fromkeys([*rates, 0], 0.0), 0.8 * seconds)
    with_compute = measure({rate: KERNELS * np.median(each[DENSE]) for rate, each in alone.items()}, 0.2 * seconds)
    for codec, trial in trials.items():
        sums = comm.allgather(trial.gradient.tobytes())
        sizes, wrong = (len(trial.reducer.buckets), trial.payload, wires[codec]), len(sums) - sums.count(sums[0])
        for rate, steps in with_compute.items():
            messages, step, faster = map(Spread.of, (alone[rate][codec], steps[codec], steps[DENSE] / steps[codec]))
            found.part.rows.append(CompressionResult(codec, rate, *sizes, messages, step, faster, wrong, own))
        trial.reducer.close()
    found.write()


if __name__ == "__main__":
    rank_results.main(work, Part)
