"""The benchmarks' reports, processes and launch commands, and `hpcdist bench table`."""

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from hpcdist.cli.main import main
from hpcdist.tools.bench.harness import launch, peers, processes
from hpcdist.tools.bench.harness.checkout import code_version
from hpcdist.tools.bench.harness.peers import GLOO, INTEL, MPICH, OPEN_MPI, Peer
from hpcdist.tools.bench.harness.report import ABOUT, Report, Stored, ratio
from hpcdist.tools.cluster import plan

ROW = {"size": "64 B", "ratio": ratio([1, 4, 9], [1, 2, 3])}


def report_in(folder):
    return Report(folder, "name", "Title", "Method.")


def one_row_and(error):
    yield ROW
    raise error


def test_ratios_are_paired_before_the_median():
    assert ratio([1, 10, 3], [2, 2, 12])["median"] == 0.5


def test_a_section_replaces_only_its_own_earlier_rows(tmp_path):
    first = report_in(tmp_path)
    first.add("kept", [{ABOUT: "a library"}, ROW])
    first.add("repeated", [ROW])
    report_in(tmp_path).add("repeated", [{"other": 1}])
    sections = Stored.read(tmp_path / "name.json").sections
    assert {name: section.rows for name, section in sections.items()} == {"kept": [ROW], "repeated": [{"other": 1}]}
    assert f"{code_version()}, a library." in (tmp_path / "name.md").read_text()


def test_an_interrupted_report_keeps_its_rows(tmp_path):
    with pytest.raises(KeyboardInterrupt):
        report_in(tmp_path).add("job", one_row_and(KeyboardInterrupt()))
    page = (tmp_path / "name.md").read_text()
    assert "| 64 B | 2.00 (1.20 to 2.80) |" in page
    assert "**Incomplete:** it was interrupted" in page


def test_a_failed_job_keeps_its_rows_and_fails_the_report(tmp_path):
    report = report_in(tmp_path)
    assert report.add("job", one_row_and(processes.ProcessError("gone"))) == [ROW]
    assert report.has_failed
    assert "**Incomplete:** gone" in (tmp_path / "name.md").read_text()


def test_table_writes_the_same_page_again(tmp_path):
    report_in(tmp_path).add("job", [ROW])
    page = (tmp_path / "name.md").read_text()
    (tmp_path / "name.md").unlink()
    assert CliRunner().invoke(main, ["bench", "table", "--out", str(tmp_path)]).exit_code == 0
    assert (tmp_path / "name.md").read_text() == page


@pytest.mark.parametrize(
    ("text", "message"), [(None, "has no report"), ('{"version": 2}', "no report of this release")]
)
def test_table_needs_a_report(tmp_path, text, message):
    if text:
        (tmp_path / "name.json").write_text(text)
    done = CliRunner().invoke(main, ["bench", "table", "--out", str(tmp_path)])
    assert done.exit_code == 1
    assert message in done.output


def test_job_is_terminated_on_timeout():
    why = processes.call([processes.Process([sys.executable, "-c", "import time; time.sleep(100)"])], 0.2)
    assert why.startswith("the job timed out")


def test_output_of_a_program_is_returned_unless_it_fails_or_times_out():
    def python(code):
        return processes.Process([sys.executable, "-c", code])

    assert python("print(input().upper())").output("text") == "TEXT\n"
    with pytest.raises(processes.ProcessError, match="exited with 1: gone"):
        python("print('partial'); raise SystemExit('gone')").output()
    with pytest.raises(processes.ProcessError, match=r"did not finish within 0\.1 s"):
        python("import time; time.sleep(100)").output(seconds=0.1)


def test_failing_process_terminates_the_others():
    sleeper = processes.Process([sys.executable, "-c", "import time; time.sleep(100)"])
    failing = processes.Process([sys.executable, "-c", "raise SystemExit('gone')"])
    assert processes.call([sleeper, failing], 60) == "the job exited with 1: gone"


def test_hydra_launches_through_an_agent_and_gloo_launches_on_each_host():
    hosts = launch.Hosts("name", plan.network(3, 10**9), "1gbit", Path("/agent"))
    (process,) = hosts.ranks(Peer(MPICH, Path("/m/bin/python"), ""), 2, ["-m", "program"])
    words = " ".join(process.argv)
    assert "exec --name name -- /m/bin/mpiexec.hydra -launcher ssh -launcher-exec /agent -hosts n1,n2 -ppn 1" in words
    assert process.variables["UCX_TLS"] == "tcp,self"
    (process,) = hosts.ranks(Peer(INTEL, Path("/i/bin/python"), ""), 2, ["-m", "program"])
    assert "-bootstrap ssh -bootstrap-exec /agent" in " ".join(process.argv)
    assert process.variables["FI_PROVIDER_PATH"] == "/i/lib/libfabric"
    processes = hosts.gloo(Peer(GLOO, Path("/t/bin/python"), ""), 3, ["program"])
    assert [process.variables["RANK"] for process in processes] == ["0", "1", "2"]
    assert {process.variables["MASTER_ADDR"] for process in processes} == {"10.77.1.1"}
    assert {process.variables["GLOO_SOCKET_IFNAME"] for process in processes} == {"eth0"}
    assert [process.argv[process.argv.index("--host") + 1] for process in processes] == ["n1", "n2", "n3"]


def test_a_missing_library_is_reported_with_the_reason(tmp_path):
    (tmp_path / "mpich.log").write_text("ERROR: no matching\n distribution\n")
    with pytest.raises(peers.PeerUnavailable, match="run `make bench-peers` to create it"):
        peers.peer_of(OPEN_MPI, tmp_path / "openmpi/bin/python")
    with pytest.raises(peers.PeerUnavailable, match="log ends with: ERROR: no matching distribution"):
        peers.peer_of(MPICH, tmp_path / "mpich/bin/python")


def test_a_library_that_cannot_be_imported_is_reported_with_its_error(tmp_path):
    python = tmp_path / "python"
    python.write_text("#!/bin/sh\necho no module named torch >&2\nexit 1\n")
    python.chmod(0o755)
    with pytest.raises(peers.PeerUnavailable, match="cannot load the library: no module named torch"):
        peers.peer_of(GLOO, python)


def test_a_benchmark_without_any_job_fails(tmp_path):
    done = CliRunner().invoke(main, ["bench", "overlap", "--ranks", "0", "--out", str(tmp_path)])
    assert done.exit_code == 2
    assert "there is nothing to measure" in done.output
