"""Measure the load of the ranks while the built-in mixture-of-experts model trains, with and without rebalancing."""

from __future__ import annotations

from dataclasses import replace

from mpi4py import MPI
from threadpoolctl import threadpool_limits

from hpcdist.parallel.mesh import Mesh
from hpcdist.train.inputs import open_data
from hpcdist.train.resuming.reduction_order import execution
from hpcdist.train.settings.config import MOE, Config
from hpcdist.train.step.model_parallel import ModelParallel, order_of
from hpcdist.train.step.trainer import Trainer

INTERVAL = 25  # steps between two placements


def imbalances(comm: MPI.Intracomm, experts: int, steps: int, rebalances: bool) -> list[float]:
    """Train, and return for each interval the tokens of the busiest rank over the mean, in the worst block. Collective.

    The routing bias is used in both cases.
    """
    config = Config(data="text", model=MOE, experts=experts, ep=comm.size, optimizer="adam", steps=steps)
    config = replace(config, rebalance_every=INTERVAL if rebalances else steps + 1)
    mesh = Mesh.of(comm.size, comm.rank, config.pp, config.ep, config.dp)
    measured = []
    with open_data(comm, config) as data, threadpool_limits(1, "blas"):
        strategy = ModelParallel(comm, config, data, mesh, order_of(config))
        trainer = Trainer(comm, config, strategy.model, data, execution(config, comm.size, 1, None), strategy=strategy)
        assert trainer.rebalancer
        for _ in range(steps // INTERVAL):
            for _ in range(INTERVAL):
                trainer.step()
            if not rebalances:
                trainer.rebalancer.next_placement()  # ends the interval; the placement is not applied
            measured.append(trainer.rebalancer.imbalance)
        trainer.close()
    return measured
