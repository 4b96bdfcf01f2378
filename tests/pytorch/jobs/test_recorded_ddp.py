"""A timeline of the PyTorch backend tells overlapped calls from waits."""

import sys

import pytest
from support.commands import run_in
from support.timelines import load

from hpcdist.timeline.events import CALLS, of_kind
from hpcdist.timeline.summary import summarize
from hpcdist.util.recorder import Kind

pytest.importorskip("torch")

# Rank 1 joins each collective only once rank 0 has said what it does meanwhile.
PROGRAM = """
import time, torch, torch.distributed as dist
from pathlib import Path
dist.init_process_group("hpcdist", pg_options={"algorithm": "ring"})
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(100, 7, bias=False))

def after_rank_0(name):
    if dist.get_rank() == 0:
        Path(name).touch()
    while not Path(name).exists():
        time.sleep(0.01)
    time.sleep(0.5 * dist.get_rank())

after_rank_0("computes")
work = dist.all_reduce(torch.zeros(1000), async_op=True)
while not work.is_completed():
    time.sleep(0.01)
loss = model(torch.ones(100)).sum()
after_rank_0("waits")
loss.backward()
dist.destroy_process_group()
"""


def test_only_the_wait_of_ddp_counts_as_waiting(tmp_path):
    launch = sys.executable, "-m", "hpcdist", "run", "-n", "2", "--", sys.executable, "-c", PROGRAM
    code, output = run_in(tmp_path, *launch, HPCDIST_TIMELINE="record")
    assert code == 0, output
    timeline = load(tmp_path / "record")
    own = timeline.events[timeline.events["rank"] == 0]
    calls = of_kind(own, *CALLS)
    polled, bucket = (calls[calls["nbytes"] == nbytes][-1] for nbytes in (4000, 2800))
    assert polled["kind"] == bucket["kind"] == Kind.STARTED
    waits = of_kind(own, Kind.WAIT)
    assert not ((waits["end"] > polled["start"]) & (waits["start"] < polled["end"])).any()
    assert waits[-1]["start"] < bucket["end"] <= waits[-1]["end"]
    assert summarize(timeline)["ranks"][0]["account"]["waiting_for_later_ranks"] > 0
