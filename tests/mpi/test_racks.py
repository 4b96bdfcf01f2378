"""Calls, plans and training between nodes in several racks."""

import io
import json

import numpy as np
import pytest
from rich.console import Console
from support.rack_cases import ALGORITHMS, RANK, SIZE, check_all_three, in_racks
from support.train_folders import cache  # noqa: F401
from support.training import close, train

import hpcdist
from hpcdist.checkpoint import inspect

pytestmark = pytest.mark.mpi(min_size=3)


@pytest.mark.extra_ranks(4, 5, 8)
@ALGORITHMS
@pytest.mark.parametrize("per_node", [1, 2])
def test_the_three_collectives_are_right(monkeypatch, algorithm, per_node):
    comm = in_racks(monkeypatch, per_node=per_node)
    for count in (2, 100_003):
        check_all_three(comm, np.asarray, algorithm, count)
    comm.Free()


@pytest.mark.sampled
@pytest.mark.extra_ranks(4, 5, 8)
@pytest.mark.parametrize("collective", ["allreduce", "reduce_scatter"])
@pytest.mark.parametrize("algorithm", ["ring", "halving_doubling", "binary_blocks", "racks:ring+2", "shared:ring"])
def test_the_segment_size_never_changes_the_bits(monkeypatch, collective, algorithm):
    comm = in_racks(monkeypatch, per_node=2 if "shared" in algorithm else 1)
    values, results = np.random.default_rng(RANK).random(5003, np.float32), set()
    own = slice(5003 * RANK // SIZE, 5003 * (RANK + 1) // SIZE) if collective == "reduce_scatter" else slice(None)
    for segment in (0, 4, 100, 1000):
        for x in (values.copy(), hpcdist.empty(5003, np.float32, comm)):
            x[:] = values
            how = {"collective": collective, "algorithm": algorithm, "segment_nbytes": segment}
            with hpcdist.plan(comm, x, op="avg", **how) as plan:
                plan()
                results.add((plan.executor, plan.payload, x[own].tobytes()))
    assert len(results) == len({executor for executor, *_ in results})
    comm.Free()


@pytest.mark.long
@pytest.mark.parametrize("split", [False, True], ids=["replicated", "sharded"])
def test_a_resumed_run_keeps_its_racks_and_says_if_that_is_slower(shared, monkeypatch, split):
    def run(out, rack_of, **settings):
        comm, text = in_racks(monkeypatch, rack_of), io.StringIO()
        settings |= {"model": "mlp", "epochs": 1, "checkpoint_every": 5, "split": split, "algorithm": "racks"}
        log = train(shared / out, comm, Console(file=text, width=999), **settings)
        comm.Free()
        return log, text.getvalue()

    whole, _ = run("whole", lambda node: node // (SIZE - 1))
    checkpoint = shared / "whole" / "checkpoints" / "step-00000010"
    assert inspect(checkpoint).metadata["execution"]["racks"] == [0] * (SIZE - 1) + [1]
    resumed, said = run("moved", lambda node: min(node, 1), resume=str(checkpoint))
    assert resumed == whole[10:]
    assert RANK or "through the busiest uplink" in said
    resumed, said = run("no racks", lambda node: 0, resume=str(checkpoint))
    assert (resumed, "uplink" in said) == (whole[10:], False)


def test_a_sharded_optimizer_takes_the_three_algorithms_and_shared_memory(shared):
    expected = train(shared / "whole", epochs=1)
    for algorithm in ("halving_doubling", "binary_blocks", "auto"):
        assert close(train(shared / algorithm, epochs=1, split=True, algorithm=algorithm), expected)
    assert json.loads((shared / "auto" / "summary.json").read_text())["execution"]["algorithm"] == "shared"
