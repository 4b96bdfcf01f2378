"""An average takes no more passes over memory, or launches, than a sum."""

import pytest

from hpcdist import algorithms
from hpcdist.algorithms.custom import MAIN
from hpcdist.schedule.algebra import pipelined
from hpcdist.schedule.averages import FusedScaling
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.lower import lower
from hpcdist.schedule.program import OpKind
from hpcdist.schedule.reach import reach
from hpcdist.schedule.stages import Sizes, lower_unbound


@pytest.mark.parametrize("name", MAIN)
@pytest.mark.parametrize("size", [2, 3, 6, 7, 8])
@pytest.mark.parametrize("pieces", [1, 4])
def test_the_three_algorithms_have_the_instructions_of_their_sums(name, size, pieces):
    schedule = pipelined(algorithms.allreduce(name, size), pieces)
    for rank in range(size):
        programs = (lower_unbound(schedule, rank, Sizes(1000, 4, [100] * size), average) for average in (False, True))
        of_sum, of_average = (
            [each.action for stage in program.stages for each in stage.instructions] for program in programs
        )
        assert of_average == of_sum


@pytest.mark.parametrize("nodes", [1, 3])
def test_shared_memory_needs_no_division_of_its_own(nodes):
    schedule = algorithms.allreduce("shared:ring", 3 * nodes, [rank // 3 for rank in range(3 * nodes)])
    options = {"average": True, "reachable": reach(schedule, range(3)), "scaling": FusedScaling.IN_SUMS}
    program = lower(schedule, 1, ChunkMap.near_equal(schedule, 1000), 64, **options)
    assert OpKind.DIVIDE not in {operation.kind for operation in program.operations}
