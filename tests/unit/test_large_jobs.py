"""One rank's work grows at most linearly with the size of the job. These tests count calls and bytes, not seconds."""

import cProfile
import pickle
import pstats
import tracemalloc

import pytest
from soak import large_jobs

from hpcdist.checkpoint.layout import ArraySpec, StoredPiece
from hpcdist.checkpoint.part import WriterResult, assemble
from hpcdist.collectives.choose.auto import MANY_RANKS, choose_messages
from hpcdist.collectives.choose.preview import resolve
from hpcdist.faults.quorum import Quorum
from hpcdist.mpi.out_of_band import OUT_OF_BAND


@pytest.fixture(autouse=True)
def own_peers(monkeypatch):
    monkeypatch.setattr(OUT_OF_BAND, "known", {})


def cost(run):
    """Return the function calls that `run` makes, and the most bytes that it holds at once."""
    profile = cProfile.Profile()
    tracemalloc.start()
    try:
        profile.runcall(run)
        return pstats.Stats(profile).total_calls, tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("case", "per_node"),
    [
        ("first blocking all-reduce, 64 MiB", 8),
        ("first blocking all-gather, 64 MiB", 8),
        ("first all-reduce plan, 64 MiB", 128),
        ("planning the restore of 4 GiB", 8),
        ("planning the save of 870 sharded arrays", 8),
        ("one round of the quorum leader", 8),
    ],
)
def test_four_times_the_ranks_cost_at_most_five_times_as_much(case, per_node):
    prepare = large_jobs.CASES[case]
    prepare(32, 8)()  # loads modules and machine code
    small, large = (cost(prepare(ranks, per_node)) for ranks in (1024, 4096))
    assert large[0] <= 5 * small[0]
    assert large[1] <= 5 * small[1]


@pytest.mark.parametrize("nbytes", [8, 1 << 30])
def test_auto_takes_no_step_per_rank_in_a_large_job(nbytes):
    size = MANY_RANKS + 88
    choice = resolve(None, size, [rank // 8 for rank in range(size)], "float32", nbytes)
    assert choice.algorithm not in ("ring", "direct")
    assert choose_messages("reduce_scatter", range(size), nbytes).algorithm == "circulant"
    assert choose_messages("bcast", range(size), nbytes).algorithm in ("tree", "circulant")


def test_manifest_of_per_rank_arrays_is_assembled_in_linear_time():
    def calls(ranks):
        shapes = {f"{rank}": ArraySpec((1,), "<f4") for rank in range(ranks)}
        parts = [WriterResult({name: 4}, {name: (StoredPiece(name, 0, 0, 1, ""),)}) for name in shapes]
        return cost(lambda: assemble(1, "token", {}, shapes, parts))[0]

    assert calls(400) <= 5 * calls(100)


@pytest.mark.parametrize("ranks", [(), (3,), (0, 2, 3, 7), tuple(rank for rank in range(100_000) if rank % 10_000)])
def test_quorum_fits_in_a_datagram(ranks):
    quorum = Quorum(5, 2, ranks, False)
    assert pickle.loads(packed := pickle.dumps(quorum)) == quorum
    assert len(packed) < 1000
