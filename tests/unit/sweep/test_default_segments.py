"""A segment size that hpcdist has derived identifies no result, and enters no selection table."""

import json
from dataclasses import replace

import pytest
from click.testing import CliRunner
from sweep_records import record

from hpcdist.cli.main import main
from hpcdist.sweep import merge, tune
from hpcdist.sweep.record import Report, write_json

KIB = 1 << 10
MODEL = {"alpha": 1e-6, "beta": 1e-9, "gamma": 1e-10}


def released(path, day, rows, named=(), paths=("auto",)):
    """Write a sweep as releases up to 0.9.0 did."""
    config = {"segment_bytes": [*named], "path": [*paths]}
    write_json(path, Report(f"2026-01-0{day}T00:00:00", [], {"ranks": 8}, config, MODEL, results=rows))
    stored = json.loads(path.read_text())
    for row in stored["results"]:
        del row["is_default_segment"]
    path.write_text(json.dumps(stored))
    return path


@pytest.mark.parametrize(
    ("named_before", "segment", "named_after", "are_one_case"),
    [
        ((), 256 * KIB, (), True),
        ((), 64 * KIB, (64 * KIB,), True),
        ((64 * KIB,), 64 * KIB, (), True),
        ((64 * KIB,), 256 * KIB, (), False),
        ((64 * KIB,), 256 * KIB, (256 * KIB,), False),
    ],
)
def test_compare_and_merge_match_the_same_cases(tmp_path, named_before, segment, named_after, are_one_case):
    library = record("MPI_Allreduce", segment_nbytes=None)
    before = released(tmp_path / "a.json", 1, [record(), library], named_before)
    after = released(tmp_path / "b.json", 2, [record(us=10000, segment_nbytes=segment), library], named_after)
    assert CliRunner().invoke(main, ["compare", str(before), str(after)]).exit_code == int(are_one_case)
    merged = tmp_path / "both.json"
    CliRunner().invoke(main, ["merge", str(before), str(after), "--json", str(merged)])
    times = sorted(row.time_us_p50 for row in merge.collect((merged,))[1] if row.algorithm == "ring")
    assert times == pytest.approx([10000] if are_one_case else [100, 10000])


@pytest.mark.parametrize(("paths", "code"), [(("auto",), 1), (("auto", "aware"), 0)])
def test_compare_matches_across_a_changed_default_path(tmp_path, paths, code):
    rows = [record(memory="cuda", path="staged"), record("MPI_Allreduce", memory="cuda", path="staged")]
    before = released(tmp_path / "a.json", 1, rows)
    after = released(tmp_path / "b.json", 2, [record(us=10000, memory="cuda", path="aware"), rows[1]], paths=paths)
    assert CliRunner().invoke(main, ["compare", str(before), str(after)]).exit_code == code


@pytest.mark.parametrize(("is_default", "wanted"), [(True, [None]), (False, [64 * KIB, 512 * KIB])])
def test_a_table_has_only_named_segments(is_default, wanted):
    rows = [record(nbytes=16 * segment, segment_nbytes=segment) for segment in (64 * KIB, 512 * KIB)]
    (rule,) = tune.rules([replace(row, is_default_segment=is_default) for row in rows])
    assert [bracket.segment_nbytes for bracket in rule.choose] == wanted
