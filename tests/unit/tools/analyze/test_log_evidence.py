"""`hpcdist analyze` calls a run normal only on evidence: failures, NCCL's messages, and the other tables of a log."""

import re

import pytest
from benchmark_logs import OSU, SIZES, nccl_log

from hpcdist.tools.analyze import logs
from hpcdist.tools.analyze.machine import Given
from hpcdist.tools.analyze.verdict import NORMAL, NOT_NORMAL, UNDECIDED, cross_checked, judge

A100 = "NVIDIA A100-SXM4-80GB"
FOUR_NICS = {"nics": 4, "nic_gbit": 200}


@pytest.fixture
def judged(tmp_path):
    def judged(text, **given):
        (tmp_path / "log").write_text(text)
        return cross_checked([judge(curve, Given(**given)) for curve in logs.read(tmp_path / "log")])

    return judged


def cut(log):
    return log.partition("# Out of")[0]


def up_to(largest, log):
    return log.replace("nGpus 1", f"nGpus 1 minBytes 1024 maxBytes {largest} step: 16(factor)")


def info(host, *messages):
    return "".join(f"node-{host}:7:9 [0] NCCL INFO {message}\n" for message in messages)


def connections(host, nics, suffix="/GDRDMA"):
    return info(host, *(f"Channel 00/0 : 0[0] -> 8[0] [send] via NET/IB/{nic}{suffix}" for nic in range(nics)))


@pytest.mark.parametrize(
    "line",
    [
        "node-1: Test NCCL failure common.cu:9 'remote process exited'",
        "node-1:7:9 [0] net_ib.cc:1 NCCL WARN NET/IB : Got completion from peer with status=12",
        "srun: error: node-1: task 9: Killed",
        "slurmstepd: error: *** JOB 5 ON node-0 CANCELLED AT 2026-01-01T00:00:00 DUE TO TIME LIMIT ***",
        "mpirun noticed that process rank 1 with PID 0 on node node-1 exited on signal 9 (Killed).",
    ],
)
@pytest.mark.parametrize("log", [cut(nccl_log()), OSU], ids=["nccl", "osu"])
def test_a_failure_is_quoted(judged, log, line):
    found = judged(log + line)[-1]
    assert (found.verdict, found.curve.failed) == (NOT_NORMAL, True)
    assert f'line {log.count(chr(10)) + 1}: "{line}"' in found.findings[0]


def test_a_failed_launch_is_not_blamed_on_the_run_before_it(judged):
    good, launch = judged(nccl_log() + "srun: error: Unable to create step for job 5\n")
    assert (good.verdict, launch.verdict, launch.curve.host_names) == (NORMAL, NOT_NORMAL, ())


def test_a_run_without_rows_keeps_its_hosts(judged):
    hung = nccl_log(16, program="sendrecv").partition("        1024")[0]
    found = judged(nccl_log() + hung + nccl_log(8, 470, 18))
    assert [each.verdict for each in found] == [NORMAL, NOT_NORMAL, NORMAL]
    assert (found[1].curve.collective, found[1].curve.host_names) == ("sendrecv", ("node-0", "node-1"))
    assert judged("# OSU MPI Latency Test v7.3\n# Size Latency (us)\n")[0].verdict == NOT_NORMAL


def test_a_finished_run_without_readable_rows_is_not_a_hang(judged):
    (found,) = judged(nccl_log() + nccl_log().replace("float", "quad"))
    assert (found.verdict, "has no row with a measurement" in found.curve.notes[0]) == (NORMAL, True)


@pytest.mark.parametrize(
    ("log", "verdict"),
    [
        (cut(nccl_log()), NOT_NORMAL),
        (up_to(SIZES[-1], cut(nccl_log(sizes=SIZES[:-1]))), NOT_NORMAL),
        (up_to(SIZES[-1], cut(nccl_log())), NORMAL),
        (up_to(SIZES[-1], nccl_log(sizes=SIZES[:-1])), NORMAL),  # the benchmark lowers maxBytes to fit the GPU
    ],
    ids=range(4),
)
def test_a_run_must_reach_its_end(judged, log, verdict):
    assert judged(log)[0].verdict == verdict


@pytest.mark.parametrize(
    ("error", "footer", "wrong"),
    [
        ("2e-07", "", 0),
        ("1e+00", "", 2),
        ("nan", "", 2),
        ("1.5e+06", "", 3_000_000),
        ("1e+00", " Out of bounds values : 5 FAILED", 5),
    ],
)
def test_wrong_values_in_old_columns(judged, error, footer, wrong):
    (found,) = judged(
        "2000000000 500000000 float sum" + f" 15000 133.33 233.33 {error}" * 2 + f"\n{footer}", topology="a100"
    )
    assert (found.curve.wrong, found.verdict) == (wrong, NOT_NORMAL if wrong else NORMAL)


@pytest.mark.parametrize("heading", ["# size count type redop root cputime algbw busbw #wrong\n", ""])
def test_the_launch_time_is_not_taken_for_the_time(judged, heading):
    (found,) = judged(
        heading + "8000000000 2000000000 float sum -1" + " 6.1 25.00 46.88 0" * 2, topology="h100", ranks_per_host=8
    )
    assert (found.curve.ranks, found.curve.points[0].seconds, found.verdict) == (16, pytest.approx(0.32), NOT_NORMAL)


@pytest.mark.parametrize("label", ["[0] ", "[1,0]<stdout>:"])
def test_labels_within_rows_are_ignored(judged, label):
    labelled = nccl_log().replace("    -1 ", f"    -1{label} ").replace("     0 ", f"     0{label} ")
    assert judged(labelled)[0].curve.points == judged(nccl_log())[0].curve.points


@pytest.mark.parametrize(("listed", "given"), [(4, {"ranks_per_host": 8}), (4, {}), (11, {})])
def test_a_cut_list_of_ranks_does_not_shrink_the_hosts(judged, listed, given):
    log = re.sub(r".*Rank +(\d+).*\n", lambda line: line[0] * (int(line[1]) < listed), nccl_log(24))
    assert judged(log, **given)[0].machine.describe().startswith("3 x 8 H100")


@pytest.mark.parametrize(
    ("log", "given", "verdict"),
    [
        (nccl_log(16, 480, 70), {"nics": 32, "nic_gbit": 100}, NORMAL),
        (nccl_log(16, 125, 70), {"nics": 32, "nic_gbit": 100}, NOT_NORMAL),
        (nccl_log(32, 95, gpu=A100), FOUR_NICS, NORMAL),
        (nccl_log(32, 62, gpu=A100), FOUR_NICS, NOT_NORMAL),
        (nccl_log(16, 76, 170, gpu=A100), {"nics": 4, "nic_gbit": 100}, NORMAL),
        (info(0, "NET/IB : Using [0]mlx5_0:1/IB") + nccl_log(32, latency=300), {}, NOT_NORMAL),
        (nccl_log(10, 24, program="sendrecv", per_host=1), {"nics": 1, "nic_gbit": 400}, NORMAL),
        (nccl_log(10, 3, program="sendrecv", per_host=1), {"nics": 1, "nic_gbit": 400}, NOT_NORMAL),
        (nccl_log(2, 73, 12, gpu=A100), {}, UNDECIDED),
        (nccl_log(2, 73, 12, gpu=A100), {"topology": "a100-4"}, NORMAL),
        (nccl_log(2, 73, 12, gpu=A100), {"topology": "a100"}, NOT_NORMAL),
        (nccl_log(16, 362), {}, UNDECIDED),
        ("mpirun -np 16 \\\n  -x NCCL_ALGO=Ring \\\n  ./all_reduce_perf\n" + nccl_log(16, 362), {}, NORMAL),
        ("export NCCL_ALGO=allreduce:ring\n" + nccl_log(8, 360, 18) + nccl_log(16, 362), {}, NORMAL),
        ("rccl-tests: Version 1\n" + nccl_log(16, 362, gpu=""), {"topology": "h100"}, NORMAL),
        (nccl_log(16, 95, gpu=A100), FOUR_NICS, UNDECIDED),
        (connections(0, 4) + connections(1, 4) + nccl_log(16, 95, gpu=A100), FOUR_NICS, UNDECIDED),
        ("export NCCL_ALGO=Ring\n" + nccl_log(16, 95, gpu=A100), FOUR_NICS, NORMAL),
    ],
    ids=range(18),
)
def test_the_verdict_follows_the_design_of_the_hosts(judged, log, given, verdict):
    assert judged(log, **given)[-1].verdict == verdict


@pytest.mark.parametrize(("busbw", "verdict"), [(47, NORMAL), (23, NOT_NORMAL)])
def test_groups_share_the_nics_of_their_hosts(judged, busbw, verdict):
    ranks = "".join(
        f"# Rank {r} Group {r % 8} Pid 7 on node-{r // 8} device {r % 8} [0x1] NVIDIA H200\n" for r in range(32)
    )
    (found,) = judged(nccl_log(4, busbw, gpu="").replace("# Using devices\n", ranks))
    assert (found.curve.ranks, found.curve.groups, found.verdict) == (4, 8, verdict)


@pytest.mark.parametrize(
    ("messages", "cause"),
    [
        (connections(0, 4) + connections(1, 4, ""), "no GPUDirect RDMA on node-1, unlike node-0"),
        (connections(0, 4, "") + connections(1, 4, ""), "no GPUDirect RDMA on node-0, node-1;"),
        (connections(0, 4) + connections(1, 1), "only 1 of 4 NICs on node-1;"),
        (info(0, "Using network IB") + info(1, "Using network Socket"), "instead of RDMA on node-1, line 2"),
        (info(1, "NET/OFI Selected Provider is tcp"), "instead of RDMA on node-1, line 1"),
        (connections(1, 4) + info(1, "NET/IB: [2] mlx5_2:uverbs2:1/IB speed=100000"), "port at 100 instead of 200"),
        (info(0, "Channel 00 : 0[0] -> 1[1] via SHM/direct/direct"), "node-0 communicate through host memory"),
        (info(0, "NCCL_P2P_LEVEL set by environment to LOC"), "NCCL_P2P_LEVEL is set to LOC"),
    ],
    ids=range(8),
)
def test_the_log_outranks_a_guess_from_the_rate(judged, messages, cause):
    (found,) = judged(messages + nccl_log(16, 35, gpu=A100), **FOUR_NICS)
    assert cause in found.causes[0]


def test_a_cause_that_the_log_contradicts_is_not_named(judged):
    log = nccl_log(16, 38, gpu=A100)
    assert "1 NIC of 4" in judged(log, **FOUR_NICS)[0].causes[0]
    assert "1 NIC of 4" not in str(judged(connections(0, 4) + connections(1, 4) + log, **FOUR_NICS)[0].causes)


def test_hosts_that_differ_are_not_normal_at_any_rate(judged):
    (found,) = judged(connections(0, 8) + connections(1, 8, "") + nccl_log(16, 470))
    assert (found.verdict, found.findings) == (NOT_NORMAL, ["only some hosts use GPUDirect RDMA: not node-1"])


def test_sockets_and_warnings_are_quoted_without_a_verdict(judged):
    messages = info(0, "Using network Socket") + "node-0:7:9 [0] init.cc:1 NCCL WARN no plugin\n"
    (found,) = judged(messages + nccl_log(sizes=SIZES[:2]))
    assert found.verdict == UNDECIDED
    assert all(text in str(found.remarks) for text in ("Using network Socket", "NCCL WARN no plugin"))


@pytest.mark.parametrize(("nics", "per_host", "verdict"), [(8, 8, NORMAL), (2, 2, NORMAL), (2, 8, NOT_NORMAL)])
def test_the_nics_in_the_log_replace_the_options_unless_some_may_be_missing(judged, nics, per_host, verdict):
    speeds = [f"NET/IB: [{nic}] mlx5_{nic}:uverbs{nic}:1/IB speed=200000" for nic in range(nics)]
    messages = "".join(info(host, *speeds) + connections(host, nics) for host in range(4))
    assert judged(messages + nccl_log(4 * per_host, 23 * nics, per_host=per_host))[0].verdict == verdict


def test_a_fast_table_rules_out_the_causes_of_a_slow_one(judged):
    slow = nccl_log(busbw=190, program="all_gather")
    assert "4 NICs of 8" in str(judged(slow)[0].causes)
    _, found = judged(nccl_log() + slow)
    assert (found.verdict, found.faults) == (NOT_NORMAL, [])
    assert "the same hosts are faster in the allreduce" in found.causes[0]
    assert judged(nccl_log().replace("node-", "other-") + slow)[1].faults
