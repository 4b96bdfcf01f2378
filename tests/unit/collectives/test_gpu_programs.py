"""The programs that plans build for nodes of several GPUs, checked without a GPU or messages."""

from collections import Counter
from random import Random
from types import SimpleNamespace

import numpy as np
import pytest

from hpcdist import verify
from hpcdist.collectives.agree.call_info import CallInfo
from hpcdist.collectives.agree.signature import Signature
from hpcdist.collectives.choose.decide import decide
from hpcdist.collectives.choose.decision import chosen_schedule
from hpcdist.collectives.run.gpu import plans as device_plans
from hpcdist.collectives.run.plan_executor import SetUp
from hpcdist.device import paths
from hpcdist.schedule.program import AddressSpace, OpKind
from hpcdist.tools.verify.interleavings import run_interleaved

CALLS = ["allreduce", "reduce_scatter", "allgather"]


def programs_for(call, algorithm, hosts, count, is_aware, unopened=None, segment=None):
    signature = Signature(call, count, "float32", "sum", algorithm, segment_nbytes=segment, memory="cuda", path="auto")
    support = paths.PathSupport(len(set(hosts)), None, unopened, is_aware, "a probe", is_tested=True)
    decision = decide(CallInfo(signature, hosts, hosts, device=support, nics=8), None)
    schedule = chosen_schedule(decision)
    transports = (SimpleNamespace(rank=rank, size=len(hosts), topology=hosts) for rank in range(len(hosts)))
    return [
        device_plans.LoweredPlans(SetUp(each, decision, schedule, 1, None, None))._lowered(False) for each in transports
    ]


def share_before(program, is_waiting, is_counted):
    """Return the smallest share of the counted operations' elements that a waiting operation depends on."""
    operations = program.operations
    ancestors = []
    for operation in operations:
        ancestors.append(set(operation.after).union(*(ancestors[number] for number in operation.after)))
    counts = [operation.count if is_counted(operation) else 0 for operation in operations]
    waiting = (before for before, operation in zip(ancestors, operations, strict=True) if is_waiting(operation))
    return min(sum(counts[number] for number in before) for before in waiting) / sum(counts)


@pytest.mark.parametrize("is_aware", [False, True])
@pytest.mark.parametrize("algorithm", ["auto", "shared:ring", "shared:halving_doubling", "shared:binary_blocks"])
@pytest.mark.parametrize("call", CALLS)
def test_the_phases_of_256_mib_on_two_nodes_of_8_gpus_overlap(call, algorithm, is_aware):
    programs = programs_for(call, algorithm, (0,) * 8 + (1,) * 8, 64 << 20, is_aware)
    for program in programs:
        first_send = next(op for op in program.operations if op.kind is OpKind.SEND)
        if call != "allgather":
            reduced = share_before(program, first_send.__eq__, lambda op: op.accesses_peers and op.step == 0)
            assert reduced <= 1 / 8
        if call != "reduce_scatter":
            received = share_before(program, lambda op: op.owner >= 0, lambda op: op.kind is OpKind.RECV)
            assert received <= 1 / 8


@pytest.mark.parametrize("call", CALLS)
def test_all_gpus_send_equally_in_every_step_between_nodes(call):
    loads = []
    for program in programs_for(call, "auto", tuple(rank // 4 for rank in range(16)), 1 << 22, True):
        loads.append(Counter())
        for op in program.operations:
            loads[-1][op.step] += op.count if op.kind is OpKind.SEND else 0
    assert loads[0].total() > 0
    assert all(load == loads[0] for load in loads)


@pytest.mark.parametrize("seed", range(60))
def test_any_placement_and_mix_of_paths_is_right_in_any_order(monkeypatch, seed):
    monkeypatch.setattr(device_plans, "SMALLEST_PIECE", 4)
    random = Random(seed)
    hosts = (0, 1, *random.choices(range(3), k=random.randint(2, 6)))
    call = random.choice(CALLS)
    prefix, unopened = random.choice([("shared:", None), ("", None), ("", "IPC fails")])
    algorithm = prefix + random.choice(["ring", "halving_doubling", "binary_blocks", "direct"])
    count = random.randint(1, 60)
    programs = programs_for(call, algorithm, hosts, count, random.random() < 0.5, unopened, segment=12)
    verify(programs[0].schedule)
    values = np.random.default_rng(seed).integers(1 << 30, size=(len(hosts), count))
    results = values.copy()
    memories = [
        AddressSpace(result, np.full(program.inbox + program.outbox, -1), np.full(program.device_inbox, -1))
        for result, program in zip(results, programs, strict=True)
    ]
    run_interleaved(programs, memories, random)
    owners = np.repeat(range(len(hosts)), np.diff(np.arange(len(hosts) + 1) * count // len(hosts)))
    expected = values[owners, range(count)] if call == "allgather" else values.sum(axis=0)
    assert ((results[owners, range(count)] if call == "reduce_scatter" else results) == expected).all()


@pytest.mark.parametrize(
    ("obstacles", "expected"),
    [
        ({}, ("aware", "peer")),
        ({"aware": None}, ("staged", "peer")),
        ({"no_peer_access": "no link"}, ("aware", "aware")),
        ({"unopened": "other cgroups"}, ("aware", "staged")),
        ({"unopened": "data is lost", "loses_data": True}, ("staged", "staged")),
        ({"unshareable": "managed memory"}, ("staged", "staged")),
    ],
)
def test_the_paths_between_and_within_nodes(obstacles, expected):
    usual = {"unshareable": None, "unopened": None, "aware": True}
    support = paths.PathSupport(2, source="a probe", is_tested=True, **usual | obstacles)
    assert (paths.decide("auto", support)[0], paths.within_nodes("auto", support)) == expected
    assert paths.within_nodes("staged", support) == "staged"
