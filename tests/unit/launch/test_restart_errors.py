"""The refusals and failures of `hpcdist run --restarts`, with simulated agents and stand-ins for Slurm's programs."""

import json
import os
import signal
import subprocess
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import patch

import psutil
import pytest
from click.testing import CliRunner

from hpcdist.errors import HUNG, STOPPED, TOO_FEW_HOSTS
from hpcdist.launch.command import run
from hpcdist.launch.job import launchers, rank
from hpcdist.launch.restarts import agent, attempts, record, reports
from hpcdist.launch.restarts.agent import Request, Status
from hpcdist.launch.restarts.hosts import Hosts, MonitoredHost
from hpcdist.launch.restarts.options import Settings
from hpcdist.launch.restarts.places import Place
from hpcdist.launch.restarts.record import Attempt, Record
from hpcdist.util.launcher_variables import RANK_VARIABLES

NAMES = ["n1", "n2", "n3"]


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Empty PATH, and return a function that adds a shell script to it."""
    (folder := tmp_path / "bin").mkdir()
    monkeypatch.setenv("PATH", str(folder))
    monkeypatch.chdir(tmp_path)

    def add(name, script):
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)

    return add


@pytest.fixture(autouse=True)
def keep_handlers_and_variables():
    handlers = {
        number: signal.getsignal(number) for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM, signal.SIGINT)
    }
    with patch.dict(os.environ):
        yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.mark.parametrize(
    ("flags", "code", "message"),
    [
        ("--survive", 2, "--restarts cannot be combined with --survive, --dry-run or --stdin"),
        ("--dry-run", 2, "--restarts cannot be combined with --survive, --dry-run or --stdin"),
        ("--stdin", 2, "--restarts cannot be combined with --survive, --dry-run or --stdin"),
        ("--ranks-per-host 1", 2, "-n 2 needs 2 hosts with 1 ranks each, but this Slurm job has 1"),
        ("--launcher srun'", 2, '--launcher must be a command as in a shell, got "srun\'": no closing'),
        ("--record newer/a.json", 1, "--record: cannot write newer/a.json: Not a directory"),
        ("--record newer", 1, "--record: newer has format 2, from a newer hpcdist"),
    ],
)
def test_a_run_that_cannot_start_is_refused(install, tmp_path, monkeypatch, flags, code, message):
    for name in [*RANK_VARIABLES, *(name for name in os.environ if name.startswith("SLURM"))]:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "1")
    monkeypatch.setenv("SLURM_JOB_NODELIST", "n1")
    monkeypatch.setattr(launchers, "loaded_library", launchers.Library)
    (newer := tmp_path / "newer").write_text('{"format": 2}')
    arguments = ["-n", "2", "--restarts", "1", *flags.split(), "--", "true"]
    result = CliRunner().invoke(run, arguments, catch_exceptions=False)
    assert result.exit_code == code
    assert f"Error: {message}" in result.output
    assert newer.read_text() == '{"format": 2}'


class SimulatedHosts(Hosts):
    """Hosts on a simulated clock. `answer(index, request)` returns the fields of a status, or None for silence."""

    def __init__(self, answer):
        self.all = {name: MonitoredHost() for name in NAMES}
        self.request = Request(0, -1, True, 0)
        self.clock = 0.0
        self._answer = answer

    def _send(self, line=b""):
        pass

    def poll(self):
        self.clock += 0.5
        for index, host in enumerate(self.all.values()):
            if (fields := self._answer(index, self.request)) is None:
                host.message, host.failed_starts = "no route", 1
            else:
                host.status = Status(self.request.attempt, self.request.number, **fields)
                host.is_up, host.offset = True, 0.0


@pytest.fixture
def supervisor_of(tmp_path, monkeypatch):
    """Return a function that makes the supervisor of one attempt, with a rank on each of three simulated hosts."""

    def make(answer, argv=("sh", "-c", "exec sleep 600")):
        monkeypatch.setattr(attempts, "Hosts", lambda *_: SimulatedHosts(answer))
        place = Place(NAMES, lambda hosts: [*argv])
        settings = Settings(3, 0, ranks_per_host=1, min_ranks=3, record=tmp_path / "attempts.json", host_timeout=2)
        return attempts.Supervisor(settings, place, ["program"], attempts.Signals())

    return make


def recorded(supervisor):
    stored = json.loads(supervisor.record.path.read_text())["attempts"]
    return [(attempt["cause"], attempt["detail"]) for attempt in stored]


def ended(index, code):
    return {"started": [index], "exits": [(index, code, 0.0, 1.0)]}


def test_the_hosts_that_do_not_answer_are_named(supervisor_of, caplog):
    supervisor = supervisor_of(lambda index, request: None if index else {})
    assert supervisor.run() == TOO_FEW_HOSTS
    assert "too few hosts answer for 3 ranks (n2: no route; n3: no route)" in caplog.text
    assert recorded(supervisor) == []


@pytest.mark.parametrize(("number", "code"), [(signal.SIGUSR1, STOPPED), (signal.SIGINT, 128 + signal.SIGTERM)])
def test_a_signal_ends_the_wait_for_hosts(supervisor_of, number, code):
    supervisor = supervisor_of(lambda index, request: None if index else signal.raise_signal(number))
    assert supervisor.run() == code
    assert recorded(supervisor) == []


def test_a_launcher_that_cannot_start_is_recorded_as_an_error(supervisor_of, capfd):
    supervisor = supervisor_of(lambda index, request: {"started": [index]}, ["/absent/srun"])
    assert supervisor.run() == 127
    assert "/absent/srun" in capfd.readouterr().err
    assert recorded(supervisor) == [(record.ERROR, "the launcher exited with 127 before the ranks had finished")]


@pytest.mark.parametrize(("own_code", "code"), [(0, 1), (3, 3)])
def test_a_launcher_that_exits_before_its_ranks_has_failed(supervisor_of, own_code, code):
    supervisor = supervisor_of(lambda index, request: {"started": [index]}, ["sh", "-c", f"exit {own_code}"])
    assert supervisor.run() == code
    assert recorded(supervisor) == [
        (record.ERROR, f"the launcher exited with {own_code} before the ranks had finished")
    ]


@pytest.mark.parametrize(
    ("first", "others", "code", "cause", "detail"),
    [
        ({"started": [0]}, False, HUNG, record.HANG, "the launcher did not start all ranks"),
        (ended(0, STOPPED), True, HUNG, record.HANG, "only some ranks stopped on request"),
        (ended(0, 1) | {"suspects": [2]}, True, 1, record.ERROR, "rank 0 on n1 exited with 1, because of n3"),
    ],
)
def test_a_failed_attempt_is_recorded_with_its_cause(supervisor_of, first, others, code, cause, detail):
    supervisor = supervisor_of(lambda index, request: {"started": [index] if others else []} if index else first)
    assert supervisor.run() == code
    assert recorded(supervisor) == [(cause, detail)]


def test_a_stop_does_not_wait_for_ranks_that_have_not_started(supervisor_of):
    def answer(index, request):
        if not request.is_over:
            signal.raise_signal(signal.SIGUSR1)
        return {}

    supervisor = supervisor_of(answer)
    assert supervisor.run() == STOPPED
    assert recorded(supervisor) == [(record.STOPPED, "before all ranks had started")]


@pytest.mark.parametrize("exit_code", [-signal.SIGTERM, 128 + signal.SIGTERM])
def test_a_program_without_a_handler_gets_sigterm_and_counts_as_stopped(supervisor_of, caplog, exit_code):
    def answer(index, request):
        if not request.is_over:
            signal.raise_signal(signal.SIGUSR1)
        if request.signal == signal.SIGTERM:
            return ended(index, int(exit_code))
        return {"started": [index], "unsignalled": int(request.signal == signal.SIGUSR1)}

    supervisor = supervisor_of(answer)
    assert supervisor.run() == STOPPED
    assert caplog.text.count("the program has no handler for SIGUSR1, so it gets SIGTERM") == 1
    assert [cause for cause, _ in recorded(supervisor)] == [record.STOPPED]


def test_an_agent_that_cannot_start_leaves_a_message():
    place = SimpleNamespace(hosts=["n1"], agent_on=lambda *_: ["/absent/srun"])
    with closing(Hosts(place, "", 60)) as hosts:
        hosts.poll()
        host = hosts.all["n1"]
        assert (host.message, host.failed_starts) == ("cannot start /absent/srun: No such file or directory", 1)
        assert (host.channel, hosts.up) == (None, [])


def test_a_record_that_cannot_be_saved_only_warns_and_is_saved_later(tmp_path, caplog):
    path = tmp_path / "attempts.json"
    kept = Record(path, "")
    kept.attempts.append(Attempt(0, NAMES, 3, 0.0))
    path.unlink()
    path.mkdir()
    kept.save()
    assert f"hpcdist run: cannot write {path}: " in caplog.text
    path.rmdir()
    kept.save()
    assert json.loads(path.read_text())["summary"]["attempts"] == 1


def test_a_program_that_cannot_start_is_reported_to_the_agent(monkeypatch, capfd):
    sent = []
    monkeypatch.setattr(reports, "send", lambda *report: sent.append(report))
    monkeypatch.setattr(rank, "end_with_parent", lambda *_: None)
    monkeypatch.setattr(rank, "HOLD", 0)
    assert rank.run(["/absent/program"], {}, None, is_check=False) == 127
    assert "/absent/program: No such file or directory" in capfd.readouterr().err
    assert sent[-1] == (reports.EXITED, 127)


def test_a_process_that_has_exited_has_no_descendants():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        process = psutil.Process(child.pid)
    assert agent._descendants(process) == [process]


@pytest.mark.parametrize(
    ("answers", "requeues"),
    [
        (["n1 n2"], True),
        (["", "n1 n1", "", "n1 n2"], True),  # failures that are not in a row
        (["", "", "n1 n2"], False),
    ],
)
def test_a_job_that_has_lost_its_batch_host_is_requeued_if_slurm_answers(
    install, tmp_path, monkeypatch, answers, requeues
):
    records = (answer and "JobState=RUNNING BatchHost={} NodeList={}".format(*answer.split()) for answer in answers)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(agent.job_record, "record_of", lambda job: next(records))
    install("scontrol", 'echo "$@" > asked')
    pauses = []
    monkeypatch.setattr(agent, "sleep", pauses.append)
    agent.requeue_if_orphaned("7", 8)
    assert pauses == [8, 12, 18][: len(answers) - 1]
    assert [path.read_text() for path in tmp_path.glob("asked")] == (["requeue 7\n"] if requeues else [])
