"""The decisions of `hpcdist run --restarts`, and its record."""

import click
import pytest

from hpcdist.launch.restarts import places
from hpcdist.launch.restarts.options import settings_from
from hpcdist.launch.restarts.policy import choose_hosts, reason_to_give_up
from hpcdist.launch.restarts.record import ERROR, GROWTH, HANG, HOST_LOST, KILLED, REQUEUED, Attempt, Record
from hpcdist.util.launcher_variables import batch_job

JOB = {"SLURM_JOB_ID": "7", "SLURM_JOB_NUM_NODES": "6", "SLURM_NTASKS_PER_NODE": "2"}


def settings(ranks=8, restarts=3, **flags):
    return settings_from(ranks, batch_job(JOB), restarts=restarts, **flags)


def attempt(hosts="abcd", cause=HOST_LOST, failed="", **more):
    return Attempt(0, [*hosts], 8, 0.0, cause=cause, failed_hosts=[*failed], **more)


@pytest.mark.parametrize(
    ("flags", "up", "attempts", "chosen"),
    [
        ({}, "abcdef", [], "abcd"),
        ({}, "acdef", [attempt(failed="b")], "acde"),
        ({}, "abcdef", [attempt(failed="b")], "acde"),  # b has restarted, and lost its partner copies
        ({}, "abcdef", [attempt("acde", KILLED, "c")], "acde"),
        ({}, "abcdef", [attempt(cause=KILLED, failed="c")] * 2, "abde"),
        ({}, "abc", [], ""),
        ({"min_ranks": 4}, "abc", [], "abc"),
        ({"min_ranks": 4, "replica_ranks": 4}, "abc", [], "ab"),
        ({"min_ranks": 5, "replica_ranks": 4}, "abc", [], ""),
        ({"min_ranks": 4}, "abcd", [attempt(failed="b"), attempt("acd", GROWTH)], "abcd"),
        ({"min_ranks": 4}, "abcd", [attempt(failed="b")] * 2, "acd"),
        ({}, "abcd", [attempt(failed="b")] * 2, "abcd"),
        ({}, "abcde", [attempt(cause=ERROR, failed="b")], "acde"),
        ({}, "abcde", [attempt(cause=HANG, failed="b")], "acde"),
        ({}, "abcde", [attempt(cause=ERROR)], "abcd"),
        ({"min_ranks": 4}, "abcd", [attempt(cause=ERROR, failed="b")], "abcd"),
        ({"min_ranks": 4}, "abcd", [attempt(cause=ERROR, failed="b")] * 2, "acd"),
        ({"min_ranks": 4}, "abcd", [*[attempt(cause=ERROR, failed="a")] * 2, attempt("bcd", ERROR, "b")], "abcd"),
    ],
)
def test_choice_of_hosts(flags, up, attempts, chosen):
    assert "".join(choose_hosts(settings(**flags), up, attempts)) == chosen


@pytest.mark.parametrize(
    ("attempts", "reason"),
    [
        ([attempt()] * 3 + [attempt(cause=GROWTH)] * 9, None),
        ([attempt()] * 4, "--restarts 3 allows no more"),
        ([attempt(cause=ERROR)], None),
        ([attempt(cause=ERROR)] * 2, "the same error has ended two attempts in a row"),
        ([attempt(cause=ERROR, last_step=5), attempt(cause=ERROR, last_step=90)], None),
        ([attempt(cause=ERROR, exit_code=3), attempt(cause=ERROR, exit_code=4)], None),
    ],
)
def test_giving_up(attempts, reason):
    assert reason_to_give_up(settings(), attempts) == reason


def test_a_recurring_error_gets_another_attempt_on_other_hosts_or_if_the_progress_is_unknown():
    errors = [attempt(cause=ERROR)] * 3
    assert reason_to_give_up(settings(), errors[:2], "acde") is None
    assert reason_to_give_up(settings(), errors, "acde") == "the same error has ended 3 attempts in a row"
    assert reason_to_give_up(settings(), errors, unknown={0}) is None


@pytest.mark.parametrize(
    ("given", "first", "address"),
    [
        ("", "n2", "n2"),
        ("127.0.0.1", "n1", "n1"),
        ("n1-ib0", "n2", "n2-ib0"),
        ("n10", "n2", "n2"),
        ("10.1.0.1", "n1", "10.1.0.1"),
        ("10.1.0.1", "n2", "n2"),
    ],
)
def test_master_address_follows_rank_0(monkeypatch, given, first, address):
    monkeypatch.setenv("MASTER_ADDR", given)
    assert places.Place(["n1", "n2"], list, "7").master_address(first) == address


def test_agents_get_no_gpus_and_plain_streams(monkeypatch):
    monkeypatch.setenv("SLURM_GPUS", "h100:9")
    monkeypatch.setenv("SLURM_LABELIO", "1")
    command = places.Place(["a", "b"], list, "7").agent_on("a", ["agent"])
    assert {"--unset=SLURM_GPUS", "--unset=SLURM_LABELIO", "--gres=none"} <= {*command}


@pytest.mark.parametrize(
    ("environment", "flags", "message"),
    [
        (JOB, {"ranks_per_host": 3}, r"multiple of --ranks-per-host \(3\), got 8"),
        (JOB, {"replica_ranks": 3}, r"multiple of --replica-ranks \(3\), got 8"),
        (JOB, {"min_ranks": 9}, r"--min-ranks must be at most -n \(8\), got 9"),
        ({}, {"launcher": "srun"}, "--launcher needs a Slurm job"),
    ],
)
def test_flags_that_do_not_fit(environment, flags, message):
    with pytest.raises(click.UsageError, match=message):
        settings_from(8, batch_job(environment), **{"restarts": 1, **flags})


def test_goodput_counts_only_the_steps_that_were_kept_and_a_requeued_job_continues_the_record(tmp_path):
    record = Record(tmp_path / "attempts.json", "7")
    record.attempts += [
        Attempt(0, ["a"], 1, 0, 30, HOST_LOST, first_step=0, last_step=100, stepping=20),
        Attempt(1, ["a"], 1, 30, 10, HOST_LOST),
        Attempt(2, ["a"], 1, 40, 10, HOST_LOST, first_step=90, last_step=95, stepping=1),
        Attempt(3, ["a"], 1, 50, 50, first_step=50, last_step=250, stepping=40),
    ]
    record.save()
    again = Record(record.path, "7")
    assert again.summary() == {"attempts": 4, "seconds": 100, "steps_lost": 55, "goodput": 0.5}
    assert [each.steps_lost for each in again.attempts] == [10, None, 45, None]
    assert again.attempts[-1].cause == REQUEUED
    assert Record(record.path, "8").attempts == []


def test_record_of_a_newer_format_is_not_overwritten(tmp_path):
    path = tmp_path / "attempts.json"
    path.write_text('{"format": 99}')
    with pytest.raises(ValueError, match="from a newer hpcdist"):
        Record(path, "7")
    assert path.read_text() == '{"format": 99}'
