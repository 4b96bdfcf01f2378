"""Run the benchmark of reproducible results on real ranks. Its timings are not evaluated."""

import pytest
from support.bench_sections import sections

pytestmark = [pytest.mark.soak, pytest.mark.digits]


def test_each_operation_is_compared_with_the_usual_one(tmp_path):
    rows = sections(tmp_path, "reproducible", "--sizes 4KiB --hosts 0 --rounds 1")["2 ranks"]["rows"]
    assert [row["operation"] for row in rows] == ["all-reduce, 4 KiB", "`global_sum`", "a training step"]
    for row in rows:
        assert row["ratio"]["median"] == pytest.approx(row["reproducible"]["median"] / row["usual"]["median"])
