"""Run the benchmark of the pipeline schedules on real ranks. Its timings are not evaluated."""

import pytest
from support.bench_sections import failure_of, sections

from hpcdist.parallel.pipeline.schedules import NAMES

pytestmark = pytest.mark.soak


def test_each_schedule_is_measured_or_has_a_reason(tmp_path):
    rows = sections(tmp_path, "pipelines", "--ranks 2 --micro-batches 2 --rounds 1")["2 ranks"]["rows"]
    assert sorted(row["schedule"] for row in rows) == sorted(NAMES)
    by_name = {row["schedule"]: row for row in rows}
    assert "micro-batches" in by_name["dualpipe"]["not run, because"]
    assert (by_name["1f1b"]["predicted"], by_name["1f1b"]["predicted bubble"]) == ("180 ms", "33 %")
    assert by_name["1f1b"]["measured bubble"]["median"] == pytest.approx(
        100 * (1 - 120 / by_name["1f1b"]["measured"]["median"])
    )


def test_a_skipped_stage_fails_the_job():
    fault = "from hpcdist.tools.bench import pipelines\npipelines.SleepingStage.forward = lambda self, number, x: x"
    assert f"ranks 0-1: wrong result of {NAMES[0]}" in failure_of("-n 2", fault, "pipelines.rows(comm, 2, 1)")
