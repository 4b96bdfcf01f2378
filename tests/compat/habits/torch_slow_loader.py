"""A script whose first batch takes longer than the process group's timeout."""

import time
from datetime import timedelta

import torch.distributed as dist

import hpcdist


def batches():
    time.sleep(2)
    yield from range(3)


dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1, timeout=timedelta(seconds=0.5))
run = hpcdist.Run("out")
for _ in run.epochs(1):
    assert len([*run.enumerate(batches())]) == 3
