"""Validation of a sweep's options, and the estimate of its memory."""

import pytest
from click.testing import CliRunner
from support.sweep_cases import options

from hpcdist.algorithms import ALLREDUCE, SHARED
from hpcdist.sweep import memory
from hpcdist.sweep.collectives import COLLECTIVES
from hpcdist.sweep.command import sweep
from hpcdist.sweep.record import LIBRARY


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--algorithms", "ring,rign"], "'rign'; choose from"),
        (["--dtype", "half"], "'half'; choose from"),
        (["--op", "mean"], "'mean'; choose from"),
        (["--max-bytes", "4MB"], "write 4MiB"),
        (["--min-bytes", "16", "--max-bytes", "8"], "--min-bytes must be"),
        (["--min-bytes", "0"], "--min-bytes must be"),
        (["--step-factor", "1"], "--step-factor"),
        (["--segment-bytes", "64KiB,1MB"], "write 1MiB"),
        (["--time-limit", "nan"], "nan is not a finite number"),
        (["--time-limit", "inf"], "inf is not a finite number"),
        (["--no-library", "--algorithms", LIBRARY], "nothing to measure"),
        (["--algorithms", LIBRARY, "--dtype", "bfloat16"], "nothing to measure"),
        (["--library-algorithms", "--no-library", "--algorithms", LIBRARY, "--dtype", "float16"], "nothing to measure"),
        (["--path", "peer"], "--path applies only to device buffers: add --device cuda"),
        (["--device", "cuda", "--path", "stage"], "'stage'; choose from auto, staged, aware, peer"),
        (["--device", "tpu"], "--device"),
        (["--device", "cuda", "--library-algorithms"], "--library-algorithms supports only host buffers"),
        (["--collective", "gather,scan"], "unknown collective 'scan'; choose from allreduce, reduce_scatter"),
        (["--collective", "gather,bcast", "--algorithms", "pairwise"], "unknown gather,bcast algorithm 'pairwise'"),
        (["--algorithms", "pairwise"], "unknown allreduce algorithm 'pairwise'"),
        (["--collective", "pingpong", "--tune", "a"], "--tune requires a collective other than pingpong"),
        (["--collective", "allgather", "--explain"], "--explain requires allreduce in --collective"),
        (["--collective", "allgather", "--library-algorithms"], "requires --collective allreduce, got allgather"),
        (["--collective", "allgather", "--algorithms", "tree"], "unknown allgather algorithm 'tree'; choose from ring"),
        (["--nodes", "2,3"], "add --study FOLDER"),
        (["--baseline", "ring"], "add --study FOLDER, or use hpcdist merge"),
        (["--study", "a", "--label", "ring"], "ALGORITHM=TEXT, got 'ring'"),
        (["--study", "a", "--nodes", "2,0"], "a whole number of at least 1, got '0'"),
        (["--json", "a", "--tune", "./a"], "a is used for two outputs"),
        (["--figure", "a", "--csv", "a.svg"], "a.svg is used for two outputs"),
    ],
)
def test_bad_arguments_exit_with_2_and_say_what_is_allowed(arguments, message):
    result = CliRunner().invoke(sweep, arguments)
    assert result.exit_code == 2
    assert message in result.output


@pytest.mark.parametrize("topology", [(0,), (0, 1, 2, 3, 4, 5, 6), (0, 0, 1, 1, 2, 2)])
@pytest.mark.parametrize(
    ("collective", "paths"),
    [*((name, ["host"]) for name in COLLECTIVES), ("allreduce", ["staged", "aware", "peer"])],
)
def test_all_algorithms_need_at_most_five_buffers(collective, paths, topology):
    names = COLLECTIVES[collective].algorithms
    asked = options(collective=collective, algorithms=names, sizes=(8 << 30,), segment_bytes=(0, 1 << 20))
    asked = asked.sensible(topology)
    (point,) = asked.points()
    for rank in range(len(topology)):
        peak = memory.Footprint(rank, topology, asked, paths).peak(point)
        assert 2 * point.nbytes <= max(peak) <= 5 * point.nbytes + memory.OVERHEAD


def test_the_algorithms_for_racks_are_added_to_all_others():
    every = options(collective="allgather", algorithms=COLLECTIVES["allgather"].algorithms)
    assert every.sensible((0,) * 3).algorithms == every.algorithms
    assert "racks:ring" in every.sensible((0, 1, 2), has_racks=True).algorithms
    assert options(algorithms=("ring",)).sensible((0, 1, 2), has_racks=True).algorithms == ("ring",)


def test_each_collective_measures_the_listed_algorithms_that_it_has():
    asked = options(collective="allreduce,bcast,alltoall", algorithms=("tree", "pairwise", "pipelined:4", "shared"))
    assert {each.collective: each.algorithms for each in asked.by_collective()} == {
        "allreduce": ("tree", "pipelined:4", "shared"),
        "bcast": ("tree", "shared"),
        "alltoall": ("pairwise", "shared"),
    }


def test_all_ranks_have_shards_of_equal_size():
    asked = options(collective="alltoall", min_bytes=8, max_bytes=128, step_factor=4)
    assert [point.count for point in asked.sensible((0,) * 3).points()] == [3, 6, 30]
    assert [point.count for point in asked.sensible((0,)).points()] == [2, 8, 32]


def test_hierarchical_is_skipped_on_a_flat_topology_unless_requested():
    every = options(algorithms=(*ALLREDUCE, SHARED))
    one_node, one_rank_each, two_nodes = (0, 0, 0, 0), (0, 1, 2, 3), (0, 0, 1, 1)
    assert every.sensible(two_nodes) == every
    for topology in one_node, one_rank_each:
        assert set(every.sensible(topology).algorithms) == {*ALLREDUCE, SHARED} - {"hierarchical"}
    asked = options(algorithms=("ring", "hierarchical"))
    assert asked.sensible(one_node) == asked
