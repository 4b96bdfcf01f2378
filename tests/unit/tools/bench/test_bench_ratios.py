"""Ratios of hpcdist to other libraries in the all-reduce benchmarks, and their targets."""

import numpy as np
import pytest
from allreduce_rows import lines_with, of, row, timed

from hpcdist.tools.bench.allreduce import (
    node,
    table,
)
from hpcdist.tools.bench.allreduce.compare import groups
from hpcdist.tools.bench.allreduce.ratios import Side, best, link_bytes, name_of, paired, ratio, share
from hpcdist.tools.bench.allreduce.record import WRONG
from hpcdist.tools.bench.allreduce.task import (
    AUTO,
    CALL,
    FROM_C,
    LIBRARY,
    LOOP,
    Link,
    addressed,
)
from hpcdist.tools.bench.harness.peers import INTEL, MPICH, OPEN_MPI
from hpcdist.tools.cluster import plan
from hpcdist.util.sampling import Spread

# --- the tables of calls ---


def calls_page(nbytes, times):
    """Return the report of one round of `bench calls`, given each library's microseconds per case."""
    rows = [row(peer, nbytes, part="calls", us=us, wrong={}) for peer, us in times.items()]
    return table.text(of(rows))


@pytest.mark.parametrize(("nbytes", "target"), [(64, 1.0), (4 << 10, 0.8), (1 << 20, 0.8), (16 << 20, 0.85)])
@pytest.mark.parametrize("excess", [-0.01, 0.01])
def test_allreduce_is_judged_against_the_fastest_library_called_from_c(nbytes, target, excess):
    own = target + excess
    text = calls_page(nbytes, {OPEN_MPI: {LOOP: 0.1, FROM_C: 2.0}, INTEL: {LOOP: own, FROM_C: 1.0}})
    cell = f"{own:.2f} ({own:.2f}-{own:.2f}, n=1)"
    assert f"| fastest library | {f'**{cell}**' if excess > 0 else cell}, Intel MPI |" in text


@pytest.mark.parametrize(("name", "nbytes", "missed"), [("bcast", 64, 0), ("bcast", 4096, 1), ("gather", 64, 1)])
def test_only_small_bcast_and_reduce_have_a_looser_target(name, nbytes, missed):
    text = calls_page(nbytes, {OPEN_MPI: {addressed(CALL, name): 1.2, addressed(LIBRARY, name): 1.0}})
    assert f"| {name} | {'**' * missed}1.20 " in text
    assert "| allreduce / C |" not in text
    assert "| plan / blocking call" not in text


# --- ratios ---


def test_ratios_within_a_job_are_paired_by_sample_before_the_median():
    times = {AUTO: [1.0, 2.0, 9.0], LIBRARY: [2.0, 9.0, 1.0]}
    assert paired(times, [(AUTO, LIBRARY)]) == {"auto / library": 0.5}  # the ratio of the medians is 1


def test_incomplete_pairs_are_skipped():
    assert paired({LIBRARY: [1.0]}, node.PAIRS) == {}


def test_ratios_across_libraries_are_paired_by_round_before_the_median_is_taken():
    ours, theirs = [1.0, 20.0, 300.0], [2.0, 10.0, 100.0]
    rows = [timed(OPEN_MPI, i, auto=us) for i, us in enumerate(ours)]
    rows += [timed(MPICH, i, library=us) for i, us in enumerate(theirs)]
    found = ratio(rows, Side(OPEN_MPI, AUTO), Side(MPICH, LIBRARY))
    assert found == Spread.of([0.5, 2.0, 3.0])
    assert found.median == 2.0


def test_ratio_within_one_library_uses_the_per_job_ratios():
    rows = [row(round=i, ratios={name_of(AUTO, LIBRARY): value}) for i, value in enumerate((0.5, 0.7, 0.6))]
    assert ratio(rows, Side(OPEN_MPI, AUTO), Side(OPEN_MPI, LIBRARY)).median == 0.6


def test_unpaired_rounds_are_skipped():
    rows = [timed(OPEN_MPI, 0, auto=8.0), timed(OPEN_MPI, 1, auto=3.0), timed(MPICH, 1, library=2.0)]
    assert ratio(rows, Side(OPEN_MPI, AUTO), Side(MPICH, LIBRARY)).median == 1.5
    assert ratio(rows[:1], Side(OPEN_MPI, AUTO), Side(MPICH, LIBRARY)) is None


def test_a_link_carries_2_p_minus_1_over_p_of_the_buffer():
    assert link_bytes(2, 1000) == 1000
    assert link_bytes(8, 1000) == 1750
    assert share(8, 1000, 1750 * 8 / 1e6, 1e6) == pytest.approx(1)
    assert share(8, 1000, 2 * 1750 * 8 / 1e6, 1e6) == pytest.approx(0.5)


def test_token_bucket_size_matches_the_tc_burst():
    command = plan.shape("eth0", 10**9)
    assert int(command[command.index("burst") + 1]) == Link(10**9).bucket


def test_best_library_is_chosen_over_all_rounds():
    rows = [timed(OPEN_MPI, i, library=us) for i, us in enumerate((1.0, 9.0, 9.0))]
    rows += [timed(MPICH, i, library=us) for i, us in enumerate((5.0, 5.0, 5.0))]
    assert best(rows, LIBRARY) == Side(MPICH, LIBRARY)
    assert best(rows, AUTO) is None


def test_best_library_must_have_run_in_half_of_the_rounds():
    rows = [timed(OPEN_MPI, i, auto=5.0, library=10.0) for i in range(11)]
    rows += [timed(MPICH, i, auto=4.0, library=1.0) for i in range(5)]
    (point,) = next(groups(rows, "node")).points
    assert (point.fastest_side(AUTO), point.rival) == (Side(OPEN_MPI, AUTO), Side(OPEN_MPI, LIBRARY))
    assert point.over_best(AUTO) == Spread(0.5, 0.5, 0.5, 11)
    assert best([*rows, timed(MPICH, 5, library=1.0)], LIBRARY) == Side(MPICH, LIBRARY)  # in half of the rounds


def test_incorrect_results_are_excluded_from_ratios():
    bad = {LIBRARY: 7}
    rows = [row(MPICH, round=i, us={LIBRARY: us}, wrong=bad if i else {}) for i, us in enumerate((8.0, 1.0, 1.0))]
    rows += [timed(OPEN_MPI, i, auto=6.0, library=9.0) for i in range(3)]
    assert best(rows, LIBRARY) == Side(OPEN_MPI, LIBRARY)
    assert ratio(rows, Side(OPEN_MPI, AUTO), Side(MPICH, LIBRARY)) == Spread.of([0.75])
    (point,) = next(groups(rows, "node")).points
    assert point.us(Side(MPICH, LIBRARY)) is WRONG
    assert point.over_best(AUTO).median == pytest.approx(6 / 9)


def test_hpcdist_on_its_fastest_mpi_is_compared_with_the_best_library():
    rows = [timed(OPEN_MPI, 0, auto=6.0, library=4.0), timed(MPICH, 0, auto=3.0, library=5.0)]
    (point,) = next(groups(rows, "node")).points
    assert (point.fastest_side(AUTO), point.rival) == (Side(MPICH, AUTO), Side(OPEN_MPI, LIBRARY))
    assert point.over_best(AUTO).median == 0.75


@pytest.mark.parametrize(("count", "rank"), [(4, 0), (5, 1), (7, 1), (8, 2), (11, 3), (30, 11)])
def test_median_bounds_are_one_sided_95_percent_order_statistics(count, rank):
    found = Spread.bounded([float(value) for value in range(count, 0, -1)])
    assert (found.low, found.high) == ((rank, count + 1 - rank) if rank else (0, np.inf))
    assert (found.median, found.count) == ((count + 1) / 2, count)


def at(peer, round, nbytes=4096, **us):
    """Return an `addresses` row with the microseconds of hpcdist and the library, in place at offsets 0 and 16."""
    named = zip((addressed(case, name) for case in (AUTO, LIBRARY) for name in ("0", "16")), us.values(), strict=True)
    return row(peer, nbytes, round, "addresses", us=dict(named), wrong={})


def test_hpcdist_is_compared_with_the_best_library_at_the_same_alignment():
    rows = [at(OPEN_MPI, i, auto=8.0, auto_16=9.0, library=10.0, library_16=6.0) for i in range(5)]
    rows += [at(MPICH, i, auto=9.0, auto_16=9.0, library=8.0, library_16=9.0) for i in range(5)]
    (point,) = next(groups(rows, "addresses")).points
    assert point.at_address("0") == Spread(1.125, 1.125, 1.125, 5)  # on MPICH, although hpcdist is faster on Open MPI
    assert point.at_address("16") == Spread(1.5, 1.5, 1.5, 5)
    assert point.worst_over_best([addressed(AUTO, "0"), addressed(AUTO, "16")]).median == pytest.approx(1.125)
    assert point.at_address("64") is None
    rows[0].wrong[addressed(AUTO, "16")] = 1
    assert point.at_address("16") is WRONG


@pytest.mark.parametrize(("nbytes", "missed"), [(1024, False), (4096, True)])
def test_alignment_target_is_judged_by_the_upper_bound(nbytes, missed):
    rows = [at(MPICH, i, nbytes, a=10.0, b=12.0, c=10.0 if i else 9.0, d=12.0) for i in range(5)]
    line, *_ = lines_with(f"| {nbytes // 1024} KiB |", table.text(of(rows)))
    told = "1.00 (1.00-1.11, n=5)"
    assert line.split(" | ")[1:3] == [f"**{told}**" if missed else told, "1.00 (1.00-1.00, n=5)"]
    assert line.endswith("| **1.20 (1.20-1.20, n=5)** | 5 |")
