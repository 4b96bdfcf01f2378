"""Records, and the files that hold them."""

import csv
import json
from dataclasses import asdict

import numpy as np
import pytest
from sweep_records import pair, record

from hpcdist.sweep.reader import read_json
from hpcdist.sweep.record import Record, Report, bandwidths, statistics, write_csv, write_json


def test_bandwidths_are_decimal_and_by_nccl_tests_definition():
    algbw, busbw = bandwidths(1 << 30, 12345.6e-6, 8)
    assert algbw == pytest.approx(86.97, abs=0.005)
    assert busbw == pytest.approx(152.20, abs=0.005)
    assert bandwidths(8, 1e-6, 1)[1] == 0


@pytest.mark.parametrize(
    ("collective", "factor"),
    [("allreduce", 1.5), ("reduce_scatter", 0.75), ("allgather", 0.75), ("bcast", 1), ("alltoall", 0.75)],
)
def test_each_collective_has_the_busbw_of_nccl_tests(collective, factor):
    algbw, busbw = bandwidths(1 << 20, 1e-3, 4, collective)
    assert busbw == pytest.approx(factor * algbw)


def test_statistics_are_samples_that_were_measured():
    seconds = np.arange(1, 101) * 1e-6
    found = statistics(np.random.default_rng(0).permutation(seconds))
    wanted = {"min": 1, "p50": 50, "mean": 50.5, "p95": 95, "p99": 99, "max": 100, "low": 25, "high": 76}
    assert found == pytest.approx({f"time_us_{name}": us for name, us in wanted.items()})


def test_all_statistics_of_one_sample_equal_that_sample():
    assert set(statistics(np.array([2e-6])).values()) == {2.0}


def test_several_runs_make_one_record_of_medians_with_their_range():
    runs = [record(us=us, wrong=wrong) for us, wrong in ((30.0, 0), (10.0, 2), (20.0, 0))]
    found = Record.of_runs(runs)
    assert (found.runs, found.samples, found.wrong) == (3, 15, 2)
    assert (found.time_us_p50, found.run_us_min, found.run_us_max) == pytest.approx((20.0, 10.0, 30.0))
    assert (found.algbw, found.busbw) == pytest.approx((runs[2].algbw, runs[2].busbw))
    assert Record.of_runs(runs[:1]) == runs[0]
    assert Record.of_runs([record(wrong=None)] * 2).wrong is None


def test_json_holds_one_flat_row_per_record(tmp_path):
    report = Report("2026-01-02", ["hpcdist", "sweep"], {"ranks": 8}, {}, {"alpha": 1e-6}, results=pair())
    write_json(tmp_path / "new" / "sweep.json", report)
    document = json.loads((tmp_path / "new" / "sweep.json").read_text())
    assert document["version"] == 1
    assert document["command"] == ["hpcdist", "sweep"]
    assert document["interrupted"] is False
    assert [row["placement"] for row in document["results"]] == ["out_of_place", "in_place"]
    assert document["results"][1] == asdict(record())
    assert document["results"][0]["time_us_p50"] == pytest.approx(100)
    assert not any(isinstance(value, (dict, list)) for value in document["results"][0].values())


def test_csv_holds_the_same_rows_as_json(tmp_path):
    write_csv(tmp_path / "sweep.csv", pair("MPI_Allreduce", sent_bytes=None, command='hpcdist sweep "a, b"'))
    with (tmp_path / "sweep.csv").open(newline="") as file:
        rows = list(csv.DictReader(file))
    assert len(rows) == 2
    assert list(rows[0]) == list(asdict(record()))
    assert rows[0]["command"] == 'hpcdist sweep "a, b"'
    assert rows[0]["sent_bytes"] == ""
    assert float(rows[0]["busbw"]) == record().busbw


def test_csv_without_records_has_only_the_header(tmp_path):
    write_csv(tmp_path / "sweep.csv", [])
    assert (tmp_path / "sweep.csv").read_text().startswith("algorithm,nbytes,count,dtype,op,placement,")


def read_back(file, **fields):
    """Write a report with one record, change its fields (None removes one), and read it back."""
    write_json(file, Report("2026-01-02", [], {}, {}, {}, results=[record(memory="cuda", path="peer")]))
    document = json.loads(file.read_text())
    row = document["results"][0] | fields
    document["results"] = [{name: value for name, value in row.items() if fields.get(name, "") is not None}]
    file.write_text(json.dumps(document))
    return read_json(file)[1]


def test_a_record_survives_a_round_trip(tmp_path):
    assert read_back(tmp_path / "sweep.json") == [record(memory="cuda", path="peer")]


def test_a_record_without_memory_fields_defaults_to_host(tmp_path):
    (found,) = read_back(tmp_path / "sweep.json", memory=None, path=None)
    assert found == record()
    assert (found.memory, found.path) == ("host", "host")


@pytest.mark.parametrize(("fields", "said"), [({"wrong": None}, "wrong"), ({"ranks": "many"}, "ranks.*'many'")])
def test_a_record_with_a_missing_or_invalid_field_is_refused(tmp_path, fields, said):
    with pytest.raises(ValueError, match=f"sweep.json: not a valid result file of `hpcdist sweep --json`.*{said}"):
        read_back(tmp_path / "sweep.json", **fields)
