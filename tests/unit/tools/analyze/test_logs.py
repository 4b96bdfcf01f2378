"""Reading the logs of nccl-tests, OSU, IMB and `hpcdist sweep`, and comparing them."""

import gzip
import json
from pathlib import Path

import pytest
from benchmark_logs import IMB, OSU, SIZES, nccl_log
from click.testing import CliRunner

from hpcdist.sweep import report
from hpcdist.sweep.reader import read_json
from hpcdist.sweep.record import Report
from hpcdist.tools.analyze import logs
from hpcdist.tools.analyze.compare import compare
from hpcdist.tools.analyze.logs.sweeps import summarized

SWEEP = Path(__file__).parents[4] / "results" / "scaling" / "7-nodes.json"


@pytest.fixture
def read(tmp_path):
    def read(content):
        (tmp_path / "log").write_bytes(content if isinstance(content, bytes) else content.encode())
        return logs.read(tmp_path / "log")

    return read


def facts(curve):
    return curve.collective, curve.ranks, curve.hosts, curve.points


def test_a_log_gives_the_job_and_the_times(read):
    (curve,) = read(nccl_log())
    assert facts(curve)[:3] == ("allreduce", 32, 4)
    assert (curve.device, curve.ranks_per_host, curve.wrong, curve.notes) == ("NVIDIA H100 80GB HBM3", 8, 0, [])
    assert [point.size for point in curve.points] == SIZES
    assert curve.busbw(*curve.points[-1]) == pytest.approx(360, rel=1e-3)


@pytest.mark.parametrize(
    "prefix", ["[1,0]<stdout>:", "[node-0:1]<stdout>: ", " 0: ", "[0] ", "> ", "2026-01-05T10:00:00.123Z ", "\x1b[0m"]
)
def test_a_launchers_prefix_is_ignored(read, prefix):
    tagged = "".join(prefix + line for line in nccl_log().splitlines(keepends=True))
    assert facts(read(tagged)[0]) == facts(read(nccl_log())[0])


@pytest.mark.parametrize(
    "saved",
    [
        lambda text: text.replace("\n", "\r\n").encode("utf-16"),
        lambda text: gzip.compress(text.encode()),
        lambda text: b"caf\xe9 \0\0\n" + text.encode(),
        lambda text: text.replace("  ", "\t").encode(),
    ],
)
def test_the_way_of_saving_does_not_matter(read, saved):
    assert facts(read(saved(nccl_log()))[0]) == facts(read(nccl_log())[0])


@pytest.mark.parametrize("damage", [b"\0\0\0", b"\xe9"])
def test_bytes_within_a_number_give_no_wrong_measurement(read, damage):
    (whole,) = read(nccl_log())
    size = str(SIZES[-1]).encode()
    before, _, after = nccl_log().encode().rpartition(size)
    (curve,) = read(before + size[:2] + damage + size[4:] + after)
    assert curve.points == whole.points[:-1]
    assert "has bytes that are not text" in curve.notes[-1]


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-32"])
def test_a_log_in_an_unknown_encoding_is_refused_with_the_cause(read, encoding):
    with pytest.raises(ValueError, match=r"from line \d on have bytes that are not text, .* as UTF-8"):
        read(nccl_log().encode(encoding))


@pytest.mark.parametrize("ranks", [2, 4, 64])
@pytest.mark.parametrize(
    ("program", "collective"),
    [
        ("all_reduce", "allreduce"),
        ("all_gather", "allgather"),
        ("reduce_scatter", "reduce_scatter"),
        ("alltoall", "alltoall"),
        ("broadcast", "bcast"),
        ("reduce", "reduce"),
        ("sendrecv", "sendrecv"),
    ],
)
def test_the_collective_and_the_ranks_follow_from_the_columns(read, program, collective, ranks):
    (curve,) = read(nccl_log(ranks, program=program, named=False, gpu=""))
    assert (curve.collective, curve.ranks) == (
        collective,
        0 if collective in ("bcast", "reduce", "sendrecv") else ranks,
    )


def test_what_the_columns_leave_open_is_not_guessed(read):
    unchecked = nccl_log(program="alltoall", named=False).replace("    0 ", "  N/A ")
    assert read(unchecked)[0].collective == ""
    without_footer = nccl_log(1024, gpu="").partition("# Out of")[0]
    assert read(without_footer)[0].ranks == 0


@pytest.mark.parametrize("kept", [lambda rank: rank < 8, lambda rank: rank in (0, 1, 31)])
def test_a_shortened_list_of_devices_is_not_taken_for_the_job(read, kept):
    lines = [line for line in nccl_log().splitlines() if "Rank" not in line or kept(int(line.split()[2]))]
    assert facts(read("\n".join(lines))[0])[:3] == ("allreduce", 32, 0)


def test_old_columns_and_several_tables(read):
    first, second = read(
        "#  size  count  type  redop  time  algbw  busbw  error  time  algbw  busbw  error\n"
        "  0  0  float  sum  9.1  0.00  0.00  0e+00  9.0  0.00  0.00  0e+00\n"
        "  80000000  20000000  float  sum  10000  8.00  12.00  2e-07  10000  8.00  12.00  2e-07\n"
        "#  size  count  type  redop  time  algbw  busbw  error  time  algbw  busbw  error\n"
        "  80000000  5000000  float  5000  16.00  12.00  0e+00  5000  16.00  12.00  1e+00\n"
    )
    assert facts(first) == ("allreduce", 4, 0, [(80_000_000, 0.01)])
    assert (*facts(second), second.wrong) == ("alltoall", 4, 0, [(80_000_000, 0.005)], 0)


def test_debug_output_may_interrupt_a_row(read):
    debug = "node-0:7:9 [0] NCCL INFO"
    text = nccl_log().replace("    -1 ", f"    -1{debug} Connected all rings\n{debug} comm ready\n", 1)
    (curve,) = read(f"{debug} NCCL_ALGO set by environment to Ring\n{debug} Using network Socket\n{text}")
    assert facts(curve) == facts(read(nccl_log())[0])
    assert curve.settings == {"NCCL_ALGO": "Ring", "network": "Socket"}


def test_a_row_that_was_cut_off_is_reported(read):
    (curve,) = read(nccl_log().partition("# Out of")[0][:-32])
    assert len(curve.points) == len(SIZES) - 1
    assert "skipped 1 damaged rows" in curve.notes[0]


def test_nccl_tests_json(read):
    half = {"time": 2000.0, "alg_bw": 50.0, "bus_bw": 75.0, "nwrong": None}
    row = {"size": 10**8, "count": 25 * 10**6, "type": "float", "redop": "sum", "root": "    -1"}
    device = {"rank": 0, "group": 0, "hostname": "a", "device_info": "NVIDIA H200"}
    document = {
        "args": ["./all_reduce_perf", "-g", "4"],
        "env": ["NCCL_PROTO=LL", "HOME=/"],
        "nccl_version": 22803,
        "config": {"ngpus": 4, "nthreads": 1, "devices": [device]},
        "results": [row | {"out_of_place": half, "in_place": half}],
    }
    (curve,) = read(json.dumps(document))
    assert (*facts(curve), curve.settings) == ("allreduce", 4, 1, [(10**8, 0.002)], {"NCCL_PROTO": "LL"})
    with pytest.raises(ValueError, match="not valid JSON output of nccl-tests"):
        read(json.dumps(document | {"results": [row]}))


def test_osu(read):
    latency, bandwidth, alltoall = read(OSU)
    assert facts(latency) == ("pingpong", 2, 0, [(8, pytest.approx(2.75e-6)), (4 << 20, pytest.approx(345e-6))])
    assert bandwidth.busbw(*bandwidth.points[-1]) == pytest.approx(12.288)
    assert facts(alltoall) == ("alltoall", 0, 0, [(4, pytest.approx(30e-6)), (1024, pytest.approx(210.5e-6))])
    alltoall.ranks = 16
    assert alltoall.nbytes(alltoall.points[-1]) == 16 << 10


def test_imb(read):
    found = [
        (each.collective, each.ranks, each.nbytes(*each.points), each.points[0].seconds * 1e6) for each in read(IMB)
    ]
    assert found == [("pingpong", 2, 1024, 1.25), ("allgather", 4, 256, 3.0), ("allgather", 8, 512, pytest.approx(5.0))]


@pytest.mark.parametrize("table", [report.nccl, lambda records: map(report.wide_row, records)])
def test_a_sweeps_printed_output_agrees_with_its_json(read, table):
    head, records = read_json(SWEEP)
    head["config"]["collective"], head["machine"]["executor"] = "allreduce", "compiled"
    start = report.head(
        Report(**{name: head[name] for name in ("start_time", "command", "machine", "config", "model")})
    )
    live = *report.LIVE_HEADER, *report.live_rows(records, with_collective=False)
    printed = read("\n".join([*start, *live, *table(records), *report.foot(records)]))
    stored = logs.read(SWEEP)
    assert [each.title for each in printed] == [each.title for each in stored]
    for one, other in zip(printed, stored, strict=True):
        assert dict(one.points) == pytest.approx(dict(other.points), rel=0.01)
    assert [each.variant for each in summarized(stored)] == [
        "fastest hpcdist algorithm",
        "MPI_Allreduce, float32",
        "MPI_Iallreduce, float32",
    ]


@pytest.mark.parametrize("text", ["", "1 2 3\n", "# OSU MPI Latency Test v5.8\n# Size Latency (us)\n0 1.5\n"])
def test_a_file_without_measurements_is_refused(read, text):
    with pytest.raises(ValueError, match="found no table"):
        read(text)


def test_compare_accepts_logs(tmp_path):
    def compared(before, after):
        for name, text in (("a", before), ("b", after)):
            (tmp_path / name).write_text(text)
        return CliRunner().invoke(compare, [str(tmp_path / "a"), str(tmp_path / "b")])

    slower = compared(nccl_log(), nccl_log(busbw=180, named=False))
    assert slower.exit_code == 1
    assert "0 faster, 3 even, 4 slower" in slower.output
    assert slower.output.split()[-2:] == ["2.00", "slower"]
    assert compared(nccl_log(busbw=180), nccl_log()).exit_code == 0
    assert compared(OSU + IMB, OSU + IMB).output.count("after / before = 1.000") == 6
    assert "no case in common" in compared(nccl_log(), nccl_log(64)).output
