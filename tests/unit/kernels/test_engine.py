"""The C engine gives the bits of the reference engine, for every dtype, operator, alignment and schedule."""

import itertools
import random
import re
from pathlib import Path

import numpy as np
import pytest
from support.one_process import OneNode, aligned

from hpcdist import algorithms
from hpcdist.collectives.run.host import arguments as host_arguments
from hpcdist.collectives.run.host.arguments import DIFFERENT, DONE, REFUSED, Elements, RunArguments, TypedProgram
from hpcdist.kernels.reduce import HALF_FLOATS, HOST_DTYPES, LOGICAL, ops_for
from hpcdist.schedule import unbound
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.stages import Sizes, lower_unbound
from hpcdist.schedule.unbound import Action, Instruction, Place, Region, Stage, UnboundProgram
from hpcdist.tools.verify.host_programs import nodes_of

pytestmark = pytest.mark.compiled

BANK = 16_384
FLOATS = [name for name, dtype in HOST_DTYPES.items() if dtype.kind not in "biuc"]


def engine_ops(dtype):
    """Return the operators that reach an engine. Python converts the data for the others."""
    converted = [*LOGICAL] * (dtype.kind == "b") + ["avg"] * (dtype.name not in FLOATS)
    return [op for op in ops_for(dtype) if op not in converted]


def random_bits(luck, dtype, shape):
    """Return numbers that include infinities, NaNs, signed zeros, subnormals and ties."""
    numbers = luck.integers(0, 256, (*shape, dtype.itemsize), np.uint8).view(dtype)[..., 0]
    if dtype.kind == "b":
        return luck.random(shape) < 0.5
    if dtype.kind in "iu":
        return numbers
    usual = luck.choice([0.0, -0.0, 1.0, -1.0, 0.1, 3.0, np.inf, -np.inf, np.nan], shape).astype(dtype)
    return np.where(luck.random(shape) < 0.5, numbers, usual)


def assert_same_numbers(found, wanted):
    """Compare bits, except those of NaNs."""
    if found.dtype.kind == "c":
        found, wanted = (each.view(np.finfo(each.dtype).dtype) for each in (found, wanted))
    with np.errstate(invalid="ignore"):
        is_nan = wanted != wanted
        np.testing.assert_array_equal(found != found, is_nan)
    assert found[~is_nan].tobytes() == wanted[~is_nan].tobytes()


def results(schedule, inputs, op, compiled, shifts, seed=0):
    """Return each rank's output. The arrays start `shifts` bytes after a page boundary."""
    dtype, (size, count) = inputs.dtype, inputs.shape
    nodes, sizes = nodes_of([0] * size, BANK), Sizes(count, dtype.itemsize, ())
    codes = (lower_unbound(schedule, node.me, sizes, op == "avg", node) for node in nodes)
    programs = [TypedProgram(code, Elements(dtype.itemsize, dtype, op), "") for code in codes]
    sources, targets = ([aligned(shift + inputs[0].nbytes)[shift:].view(dtype) for _ in nodes] for shift in shifts)
    for source, values in zip(sources, inputs, strict=True):
        source[:] = values
    OneNode(nodes, compiled)(programs, sources, sources if seed % 2 else targets, seed)
    return np.array(sources if seed % 2 else targets)


@pytest.mark.sampled
@pytest.mark.parametrize("dtype", HOST_DTYPES.values(), ids=HOST_DTYPES)
def test_random_reductions_give_the_bits_of_the_reference(dtype):
    luck, numbers = random.Random(dtype.name), np.random.default_rng(0)
    for op, size in itertools.product(engine_ops(dtype), (2, luck.randrange(3, 6))):
        schedule = luck.choice([algorithms.one_shot, algorithms.two_shot, algorithms.ring, algorithms.tree])(size)
        inputs = random_bits(numbers, dtype, (size, luck.choice([1, 7, 67, 1500, 20_011])))
        seed = luck.randrange(99)
        found = results(schedule, inputs, op, True, (luck.randrange(99), luck.randrange(99)), seed)
        assert len({each.tobytes() for each in found}) == 1, "the ranks differ"
        assert_same_numbers(found, results(schedule, inputs, op, False, (0, 0), seed))


@pytest.mark.sampled
@pytest.mark.parametrize("op", ["sum", "avg", "prod", "max", "min"])
@pytest.mark.parametrize("dtype", HALF_FLOATS, ids=str)
def test_every_16_bit_number_gives_the_bits_of_the_reference(dtype, op):
    every = np.arange(1 << 16, dtype=np.uint16).view(dtype)
    others = [np.random.default_rng(0).permutation(every), *(np.full_like(every, each) for each in (-0.0, 2.0**-14))]
    inputs = np.array([np.concatenate([every] * 3 + others), np.concatenate(others + [every] * 3)])
    found, wanted = (results(algorithms.one_shot(2), inputs, op, compiled, (0, 0)) for compiled in (True, False))
    assert_same_numbers(found, wanted)


def test_copies_write_every_byte_and_no_other_at_any_offset():
    whole = Place(Region.TARGET, 0)
    stage = Stage((Instruction(Action.COMBINE, 0, 1, whole, (Place(Region.SOURCE, 0),), (whole,)),))
    program = TypedProgram(UnboundProgram(Schedule("copy", 1, 1, ()), (stage,)), Elements.moved(1), "")
    node, source = OneNode(nodes_of([0], BANK), True), aligned(80_000)
    source[:] = np.random.default_rng(0).integers(1, 256, source.size)
    offsets = 0, 1, 15, 16, 63, 64, 4095
    for size, here, there in itertools.product((0, 1, 63, 1023, 1024, 1025, 1087, 65_537), offsets, offsets):
        target = aligned(80_000)
        node([program], [source[here:][:size]], [target[there:][:size]])
        np.testing.assert_array_equal(target[there:][:size], source[here:][:size])
        assert np.count_nonzero(target) == size


@pytest.mark.parametrize("dtype", ["int64", "int32"])
def test_a_sum_of_one_operand_copies_integers_exactly(dtype):
    values, result = np.array([np.iinfo(dtype).max, np.iinfo(dtype).min + 1], dtype), np.zeros(2, dtype)
    whole = Place(Region.TARGET, 0)
    stage = Stage((Instruction(Action.COMBINE, 0, 1, whole, (Place(Region.SOURCE, 0),), (whole,)),))
    elements = Elements(values.itemsize, values.dtype, "sum")
    program = TypedProgram(UnboundProgram(Schedule("sum", 1, 1, ()), (stage,)), elements, "")
    OneNode(nodes_of([0], BANK), True)([program], [values], [result])
    np.testing.assert_array_equal(result, values)


@pytest.mark.parametrize("compiled", [True, False])
@pytest.mark.parametrize("size", [2, 9, 70])
def test_one_rank_in_another_call_stops_all_before_any_output_and_the_next_call_works(size, compiled):
    nodes = nodes_of([0] * size, BANK)
    node, bcast = OneNode(nodes, compiled), algorithms.for_collective("bcast", "tree", size)
    programs = [
        TypedProgram(lower_unbound(bcast, n.me, Sizes(9000, 8, ()), node=n), Elements.moved(8), "") for n in nodes
    ]
    for odd in (0, size // 2, size - 1, None):
        arrays = [np.full(9000 - (rank == odd), rank) for rank in range(size)]
        node.bind(programs, arrays, arrays)
        assert set(node.run()) == {DONE if odd is None else DIFFERENT}
        assert [set(each) for each in arrays] == [{0 if odd is None else rank} for rank in range(size)]


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"action": 99}, "unknown action"),
        ({"extent": Place(99, 0)}, "unknown region"),
        ({"operands": ()}, "empty COMBINE"),
    ],
)
def test_a_malformed_program_is_refused(change, said):
    place = Place(Region.TARGET, 0)
    stage = Stage((Instruction(Action.COMBINE, 0, 1, place, (place,), (place,))._replace(**change),))
    with pytest.raises(ValueError, match=said):
        TypedProgram(UnboundProgram(Schedule("", 1, 1, ()), (stage,)), Elements.moved(1), "").compiled()


def test_sums_stay_right_when_the_flags_wrap_around():
    nodes, last = nodes_of([0, 0], BANK), 2**40 - 4
    node, elements = OneNode(nodes, True), Elements(8, np.dtype(np.int64), "sum")
    node.turns[:, 0] = last
    node.banks.view(np.uint64)[:, [0, BANK // 8]] = last << 24  # the flags that earlier calls have left
    codes = (lower_unbound(algorithms.one_shot(2), each.me, Sizes(4, 8, ()), node=each) for each in nodes)
    programs = [TypedProgram(code, elements, "") for code in codes]
    for call in range(1, 9):
        arrays = [np.full(4, call), np.full(4, 100 * call)]
        node(programs, arrays, arrays)
        assert (np.array(arrays) == 101 * call).all()


def test_program_that_needs_more_neighbors_or_scratch_memory_than_the_engine_has_is_refused():
    node, elements = OneNode(nodes_of([0], BANK), True), Elements(8, np.dtype(np.int64), "sum")
    engine, arguments = node.engines[0], RunArguments(0, 0, length=64, key=0)
    for view in (nodes_of([0, 0], BANK)[0], None):
        code = lower_unbound(algorithms.ring(2), 0, Sizes(64, 8, (64, 64)), node=view)
        with pytest.raises(ValueError, match="less scratch memory, or fewer neighbors"):
            engine.bind(TypedProgram(code, elements, "").compiled(), arguments)
        assert engine.begin() == REFUSED


@pytest.mark.parametrize(
    "name", ["DONE", "PENDING", "DIFFERENT", "REFUSED", "WRONG_LENGTH", "UNREADABLE", "MPI_FAILED"]
)
def test_results_equal_those_of_the_c_header(name):
    header = (Path(__file__).parents[3] / "kernels/engine/engine.h").read_text()
    assert int(re.search(rf"\b{name} = (-?\d+)", header)[1]) == getattr(host_arguments, name)


def test_program_without_instructions_has_no_position():
    node, arrays = OneNode(nodes_of([0], BANK), True), [np.zeros(1)]
    node.bind([TypedProgram(UnboundProgram(Schedule("", 1, 1, ()), ()), Elements.moved(8), "")], arrays, arrays)
    node.engines[0].begin()
    assert node.engines[0].position() is None


@pytest.mark.parametrize(
    "name", ["CACHE_LINE", "CHECK_HEADER", "ENTRY_BANKS", "RING_BANKS", "BANK_HEADER", "LAST_PHASE"]
)
def test_layout_constants_equal_those_of_the_c_headers(name):
    headers = "".join(each.read_text() for each in (Path(__file__).parents[3] / "kernels/engine").glob("*.h"))
    assert [int(value, 0) for value in re.findall(rf"\b{name} = (\w+)", headers)] == [getattr(unbound, name)]
