"""Turn the timings of a measured case into a `Record`."""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdist.collectives.agree.call_info import is_shared
from hpcdist.collectives.choose.choice import LIBRARIES
from hpcdist.device import Accelerator
from hpcdist.device.paths import HOST, STAGED
from hpcdist.schedule import cost
from hpcdist.sweep import baselines, record
from hpcdist.sweep.collectives import COLLECTIVES
from hpcdist.sweep.contents import Point
from hpcdist.sweep.measure import Case
from hpcdist.sweep.options import Options
from hpcdist.transport.mpi import transport_of
from hpcdist.util import slow_motion


@dataclass(frozen=True)
class RecordBuilder:
    """Builds the records of one sweep. `check_us` and `rounds` are fields of `Record` that all cases share."""

    comm: MPI.Intracomm
    options: Options
    accelerator: Accelerator | None
    report: record.Report
    model: cost.Model
    check_us: float | None
    rounds: str

    def build(self, point: Point, case: Case, seconds: np.ndarray) -> record.Record:
        """Return the record of `case`, given the `seconds` of its samples."""
        topology = transport_of(self.comm).topology
        times, ranks = record.statistics(seconds), case.pair or range(self.comm.size)
        algbw, busbw = record.bandwidths(point.nbytes, times["time_us_p50"] * 1e-6, len(ranks), point.collective)
        nodes = len({topology[rank] for rank in ranks})
        return record.Record(
            algorithm=case.algorithm,
            nbytes=point.nbytes,
            count=point.count,
            dtype=point.dtype.name,
            op=point.op,
            placement=case.placement,
            ranks=len(ranks),
            nodes=nodes,
            timing=self.options.timing,
            samples=len(case.times),
            iterations=case.iterations,
            **times,
            algbw=algbw,
            busbw=busbw,
            **self._schedule_fields(point, case),
            wrong=(case.bad.wrong if case.bad else 0) if self.options.check else None,
            library=self.report.machine["mpi"],
            host=self.report.machine["hosts"][0],
            command=shlex.join(self.report.command),
            memory=HOST if self.accelerator is None else self.accelerator.kind,
            path=case.path,
            executor=case.plan.executor if case.plan else None,
            collective=point.collective,
            check_us=self.check_us if case.algorithm == COLLECTIVES[point.collective].library else None,
            node_path=case.node_path,
            through_host=_through_host(point, case),
            rounds=self.rounds,
            **slow_motion.of_links(nodes),
        )

    def _schedule_fields(self, point: Point, case: Case) -> dict[str, Any]:
        """Return the record fields that follow from the schedule: segment size, bytes sent and predicted time.

        The libraries and explicit code have no schedule. The cost model covers only messages in host memory, so
        device buffers and shared-memory algorithms get no prediction.
        """
        if not case.plan or case.plan.algorithm in LIBRARIES:
            unknown = dict.fromkeys(("sent_bytes", "sent_bytes_max", "predicted_us"))
            return {"segment_nbytes": case.segment_nbytes, **unknown}
        schedule = case.plan.schedule
        counts = cost.count(schedule)
        sent = counts.sent_bytes(point.nbytes, schedule.chunks)
        topology = transport_of(self.comm).topology
        by_messages = not self.accelerator and not is_shared(case.plan.algorithm)
        seconds = cost.predict(schedule, point.nbytes, self.model, topology, counts) if by_messages else None
        return {
            "segment_nbytes": case.plan.segment_nbytes,
            "is_default_segment": not self.options.segment_bytes,
            "sent_bytes": float(np.mean(sent)),
            "sent_bytes_max": float(np.max(sent)),
            "predicted_us": None if seconds is None else seconds * 1e6,
        }


def _through_host(point: Point, case: Case) -> bool | None:
    """Return the field of a `Record`."""
    if case.path == HOST or not case.algorithm.startswith(record.CALL):
        return None
    return case.path == STAGED or baselines.copies_through_host(point.collective)
