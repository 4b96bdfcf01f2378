"""Tests of the mixture-of-experts benchmark: its error checks, tables and workloads."""

import numpy as np
import pytest

from hpcdist.tools.bench.experts import report
from hpcdist.tools.bench.experts.report import (
    ANEW,
    MESSAGES,
    OURS,
    PLAIN,
    REPAIRED,
    STALE,
    DispatchResult,
    ExpertsSection,
    PlacementResult,
)
from hpcdist.tools.bench.experts.workloads import (
    BALANCED,
    BURST,
    HOT,
    HOT_RANK,
    IDLE,
    RAGGED,
    ROTATING,
    WORKLOADS,
    chosen,
)
from hpcdist.tools.bench.harness.saved import Report
from hpcdist.util.sampling import Spread


def found(sent=1.0, wrong=0):
    once = Spread.of([0.02])
    ways = (OURS, MESSAGES, PLAIN)
    return DispatchResult(
        BALANCED,
        dict.fromkeys(ways, once),
        dict.fromkeys(ways[1:], Spread.of([1.5])),
        {OURS: 0.0, MESSAGES: sent, PLAIN: 2.0},
        {OURS: 0.0, MESSAGES: 1.0},
        {OURS: wrong, MESSAGES: 0, PLAIN: 0},
    )


def test_incorrect_results_and_redundant_copies_are_reported():
    assert found().problems() == []
    assert found(sent=1.001, wrong=7).problems() == [
        "balanced: 7 wrong elements with hpcdist",
        "balanced: hpcdist, in messages sent too many copies per token: 1.001",
    ]


def test_tables():
    placed = PlacementResult(
        "Zipf", 0.05, {STALE: 1.2, REPAIRED: 1.04, ANEW: 1.01}, {STALE: 0.0, REPAIRED: 0.03, ANEW: 0.9}
    )
    text = report.text(Report({"2 ranks": ExpertsSection(rows=[found()], placed=[placed])}), {})
    assert "| balanced | 20 (20-20) ms | 20 (20-20) ms | 20 (20-20) ms | 0.00, 1.00, 2.00 | 1.50, 1.50 |" in text
    assert "| Zipf | 5 % | 1.200 (0.0 %) | 1.040 (3.0 %) | 1.010 (90.0 %) |" in text


@pytest.mark.parametrize("workload", WORKLOADS)
def test_workloads_produce_the_load_pattern_they_are_named_for(workload):
    size, tokens, experts, top_k = 4, 500, 16, 4
    loads = []
    for step in range(4):
        of_ranks = [chosen(workload, step, rank, size, tokens, experts, top_k) for rank in range(size)]
        assert all(len({*row}) == top_k for choices in of_ranks for row in choices.tolist())
        assert sum(map(len, of_ranks)) == pytest.approx(size * tokens, abs=size)
        assert (len(of_ranks[0]) == 0) == (workload == RAGGED)
        counts = np.bincount(np.concatenate(of_ranks).reshape(-1), minlength=experts)
        loads.append(counts.reshape(size, -1).sum(axis=1) / counts.sum())
    hottest = [int(np.argmax(load)) if load.max() > 0.37 else None for load in loads]
    wanted = {HOT: [0] * 4, HOT_RANK: [0] * 4, ROTATING: [0, 1, 2, 3], BURST: [None, None, None, 0]}
    assert hottest == wanted.get(workload, [None] * 4)
    assert (loads[0][-1] == 0) == (workload == IDLE)
