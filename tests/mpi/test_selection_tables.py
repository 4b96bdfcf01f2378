"""Selection tables steer every collective, in blocking calls and in plans, and can name the MPI library."""

import random
from dataclasses import replace

import numpy as np
import pytest
from mpi4py import MPI
from support import blocking_cases
from support.blocking_cases import COLLECTIVES, Case

import hpcdist
from hpcdist.algorithms.custom import ALLOW_CODE
from hpcdist.collectives.agree.call_info import CallInfo
from hpcdist.collectives.agree.signature import Signature
from hpcdist.collectives.call.blocking import calls_of
from hpcdist.collectives.choose import situation
from hpcdist.collectives.choose.decide import decide
from hpcdist.collectives.choose.table import Bracket, Rule, Selection
from hpcdist.collectives.run.library import host as library
from hpcdist.device.paths import PathSupport
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.faults.quorum_group import QuorumGroup
from hpcdist.kernels.reduce import HOST_DTYPES, ops_for
from hpcdist.transport.mpi import transport_of

pytestmark = pytest.mark.mpi


@pytest.fixture
def comm():
    made = MPI.COMM_WORLD.Dup()
    yield made
    made.Free()


@pytest.fixture
def library_calls(monkeypatch):
    """The names of the blocking MPI collectives that hpcdist has run."""
    names, real = [], library.LibraryCall.__call__
    monkeypatch.setattr(library.LibraryCall, "__call__", lambda call: (names.append(call.name), real(call)))
    return names


def table(comm, brackets=lambda collective: (Bracket(None, "mpi"),), more_ranks=0):
    where = comm.size + more_ranks, len(set(transport_of(comm).topology))
    dtypes = "float64", "float32", "float16"
    return Selection(
        tuple(Rule(*where, dtype, brackets(name), collective=name) for name in COLLECTIVES for dtype in dtypes)
    )


@pytest.mark.extra_ranks(1, 4, 5, 8)
def test_random_calls_are_right_under_a_table_that_names_the_library(comm, library_calls):
    calls_of(comm).read_table(table(comm))
    luck = random.Random(0)
    for _ in range(200):
        blocking_cases.run(comm, replace(blocking_cases.draw(luck, comm.size), algorithm="auto"))
    assert {name.lower().removesuffix("v").removesuffix("_block") for name in library_calls} == set(COLLECTIVES)


def test_every_operator_gives_its_documented_result_or_falls_back(comm, library_calls):
    for dtype in HOST_DTYPES.values():
        for op in ops_for(dtype):
            library_calls.clear()
            blocking_cases.run(comm, Case("allreduce", 300, dtype, op, "mpi"))
            signature = Signature("allreduce", 300, dtype.name, op, "mpi")
            assert bool(library_calls) == (situation.why_unsupported_by_mpi(signature) is None)


@pytest.mark.long
def test_random_calls_are_right_under_nearby_rules_with_many_brackets(comm):
    def brackets(collective):
        names = ["shared", "mpi", *blocking_cases.algorithms_of(collective, 4)]
        return tuple(Bracket(50 + 700 * number, name, 512) for number, name in enumerate(names))

    calls_of(comm).read_table(table(comm, brackets, more_ranks=1))
    luck = random.Random(1)
    for _ in range(120):
        blocking_cases.run(comm, replace(blocking_cases.draw(luck, comm.size, 2000), algorithm="auto"))


@pytest.mark.mpi(min_size=3)
@pytest.mark.compiled
@pytest.mark.parametrize("collective", ["allreduce", "reduce_scatter", "allgather"])
def test_calls_run_the_rules_for_one_rank_per_node_between_their_nodes(comm, collective):
    nodes = (comm.size + 1) // 2
    transport_of(comm).topology = tuple(rank % nodes for rank in range(comm.size))
    names = ["ring", "halving_doubling", "binary_blocks", "circulant", "direct"]
    brackets = tuple(Bracket(70_000 + 4000 * number, name) for number, name in enumerate(names))
    calls_of(comm).read_table(Selection((Rule(nodes, nodes, "int64", brackets, collective=collective),)))
    for bracket in brackets:
        blocking_cases.run(comm, Case(collective, bracket.max_bytes // 8 // comm.size * comm.size))
    (classes,) = calls_of(comm).programs._classes.values()
    schedules = [size_class.program.code.schedule.name for size_class in classes]
    assert all(name.startswith("multilevel") for name in schedules)
    assert schedules[0].endswith("+ring")
    assert nodes > 2 or schedules[-1].endswith("+direct")


def test_a_bracket_ends_at_its_byte_in_repeated_calls(comm, library_calls):
    calls_of(comm).read_table(table(comm, lambda _: (Bracket(700, "mpi"), Bracket(None, "direct"))))
    for count in (700, 701, 700, 701):
        hpcdist.bcast(comm, np.zeros(count, np.uint8))
    assert library_calls == ["Bcast"] * 2


def test_the_library_runs_a_call_on_a_strided_array(comm, library_calls):
    values = np.ones(8)
    hpcdist.allreduce(comm, values[::2], algorithm="mpi")
    assert library_calls == ["Allreduce"]
    assert values.tolist() == [comm.size, 1] * 4


def test_different_calls_never_reach_the_library(comm, library_calls):
    calls_of(comm).read_table(table(comm))
    with pytest.raises(ArgumentError, match="do not make the same call"):
        hpcdist.bcast(comm, np.zeros(4 + (comm.rank == 0)))
    assert not library_calls


@pytest.mark.parametrize("algorithm", ["mpi", "direct"])
def test_plans_follow_the_table_and_start_in_any_order(comm, algorithm):
    selection, plans, checks = table(comm, lambda _: (Bracket(None, algorithm),)), [], []
    for name in COLLECTIVES:
        for unequal in {False, name in blocking_cases.PARTED}:
            case = Case(name, 6000, root=comm.size - 1, unequal=unequal, seed=len(plans))
            mine, wanted, own, how = blocking_cases._inputs_and_result(case, comm.rank, comm.size)
            buffer = mine[own] if name in ("gather", "allgather") else mine
            out = None if wanted is None else np.zeros_like(wanted)
            plans.append(hpcdist.plan(comm, buffer, out, collective=name, selection=selection, **how))
            checks += [] if out is None else [(out, wanted)]
    assert {(plan.algorithm, plan.executor == "mpi") for plan in plans} == {(algorithm, algorithm == "mpi")}
    for repeat in range(2):
        for plan in random.Random(comm.rank + 9 * repeat).sample(plans, len(plans)):
            plan.start()
        while sum(not plan.test() for plan in plans):
            pass
        for out, wanted in checks:
            np.testing.assert_array_equal(out, wanted)
            out.fill(0)
    for plan in plans:
        plan() if comm.rank else (plan.start(), plan.wait())
        plan.close()


def test_plans_take_a_bounded_number_of_communicators(comm, monkeypatch):
    monkeypatch.setattr(library, "MAX_COMMUNICATORS", 2)
    first, second, third = (hpcdist.plan(comm, np.ones(4), algorithm="mpi") for _ in range(3))
    assert (first.algorithm, second.algorithm) == ("mpi", "mpi")
    assert "2 plans of this communicator use it already" in third.why
    first.close()
    third.close()
    again = hpcdist.plan(comm, values := np.ones(4), algorithm="mpi")
    again()
    assert (again.algorithm, values[0]) == ("mpi", comm.size)


@pytest.mark.parametrize(
    ("arguments", "situation", "reason"),
    [
        ({"op": "avg"}, {}, "result for avg of float32"),
        ({"codec": "blockwise8"}, {}, "cannot apply a codec"),
        ({"count": 1 << 31}, {}, "at most 2147483647 elements"),
        ({}, {"tolerates_failures": True}, "fault-tolerant job"),
        ({"memory": "cuda"}, {"device": PathSupport(2, None, None, False, "")}, "CUDA-aware"),
    ],
)
def test_what_the_library_cannot_run_is_chosen_as_without_a_table(arguments, situation, reason):
    where = ("cuda", "staged") if "memory" in arguments else ()
    selection = Selection((Rule(2, 2, "float32", (Bracket(None, "mpi"),), *where),))
    signature = replace(Signature("allreduce", 8, "float32", "sum", "auto"), **arguments)
    info = replace(CallInfo(signature, (0, 1), (0, 1), not_in_place="no", not_bounced="no"), **situation)
    decision = decide(info, selection)
    assert decision.signature == decide(info, None).signature
    assert reason in decision.why


def test_a_rule_for_shared_memory_gives_way_if_there_is_none():
    selection = Selection((Rule(2, 1, "float32", (Bracket(None, "shared"),), collective="bcast"),))
    info = CallInfo(Signature("bcast", 8, "float32", "sum", "auto"), (0, 0), (0, 0), not_bounced="it is full")
    assert decide(info, selection).signature == decide(info, None).signature


@pytest.mark.parametrize("start", [hpcdist.plan, hpcdist.allreduce, None], ids=["plan", "blocking", "quorum"])
@pytest.mark.parametrize(
    ("on_last_rank", "message"),
    [
        (None, "cannot be read"),
        ("None", "must return a Schedule"),
        ("tree(size)", "differs between|different programs"),
    ],
    ids=["missing", "invalid", "different"],
)
@pytest.mark.mpi(min_size=2)
def test_ranks_agree_on_the_error_if_one_has_another_algorithm_file(
    comm, monkeypatch, tmp_path, start, on_last_rank, message
):
    (directory := tmp_path / f"rank-{comm.rank}").mkdir()
    if result := on_last_rank if comm.rank == comm.size - 1 else "ring(size)":
        (directory / "mine.py").write_text(f"from hpcdist.algorithms import ring, tree\ndef f(size): return {result}")
    table(comm, lambda name: (Bracket(None, "mine.py:f" if name == "allreduce" else "mpi"),)).write(directory / "t")
    monkeypatch.chdir(directory)
    monkeypatch.setenv(ALLOW_CODE, "mine.py:f")
    monkeypatch.setenv("HPCDIST_SELECTION", "t")
    with pytest.raises(AgreedError, match=message if start else "differs between ranks") as raised:
        start(comm, np.ones(1000)) if start else QuorumGroup(comm)
    assert len(set(comm.allgather(str(raised.value)))) == 1
    hpcdist.allreduce(comm, ones := np.ones(1000), algorithm="ring")
    assert ones[0] == comm.size


def test_a_table_can_select_a_custom_algorithm_that_all_ranks_have(comm):
    hpcdist.algorithms.register("registered_everywhere", lambda size: hpcdist.algorithms.ring(size))
    selection = table(comm, lambda _: (Bracket(None, "registered_everywhere"),))
    plan = hpcdist.plan(comm, ones := np.ones(1000), selection=selection)
    plan()
    assert (plan.algorithm, ones[0]) == ("registered_everywhere", comm.size)


@pytest.mark.parametrize("start", [hpcdist.plan, hpcdist.allreduce])
def test_a_function_in_place_of_an_algorithm_gets_advice(comm, start):
    with pytest.raises(ArgumentError, match=r"got a function.*hpcdist\.register"):
        start(comm, np.ones(3), algorithm=hpcdist.algorithms.ring)
