"""`hpcdist show` and `predict` on plain mpi4py code."""

from pathlib import Path

import pytest
from support.commands import cli_output
from support.function_styles import HEAD, STYLES

from hpcdist import algorithms
from hpcdist.algorithms.custom import MAIN
from hpcdist.cli.main import main
from hpcdist.functions.simulated.process import schedule_of
from hpcdist.schedule import cost

NAME = "explicit:mine.py:allreduce"


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def messages(schedule):
    return sorted(str(transfer) for step in schedule.steps for transfer in step.rows())


@pytest.mark.parametrize("name", MAIN)
@pytest.mark.parametrize(
    "size", [pytest.param(size, marks=[] if size in (1, 6, 13) else pytest.mark.soak) for size in range(1, 34)]
)
def test_explicit_sends_the_messages_of_the_schedule(name, size):
    recovered = schedule_of(f"explicit:{name}", range(size), 1024).schedule
    schedule = algorithms.allreduce(name, size)
    assert messages(recovered) == messages(schedule)
    assert len(recovered.steps) == len(schedule.steps)
    for nbytes in (1 << 10, 1 << 26):
        assert cost.predict(recovered, nbytes, cost.DEFAULT) == pytest.approx(
            cost.predict(schedule, nbytes, cost.DEFAULT)
        )


@pytest.mark.parametrize(
    ("style", "like", "steps"),
    [
        ("nonblocking", "ring", 6),
        ("pickled", "ring", 6),
        ("polling", "ring", 6),
        ("odd_even", "ring", 12),
        ("doubling", "recursive_doubling", 2),
        ("direct", "direct", 2),
    ],
)
def test_the_style_changes_no_message(style, like, steps):
    Path("mine.py").write_text(STYLES[style])
    recovered = schedule_of(NAME, range(4), 1024).schedule
    assert messages(recovered) == messages(algorithms.allreduce(like, 4))
    assert len(recovered.steps) == steps


EXCHANGES = """
def allreduce(comm, buffer):
    other = np.empty_like(buffer)
    for mask in (1, 2):
        if comm.rank & mask:
            comm.Recv(other, comm.rank ^ mask)
        comm.Send(buffer, comm.rank ^ mask)
        if not comm.rank & mask:
            comm.Recv(other, comm.rank ^ mask)
        buffer += other
"""
PASSING = """
def allreduce(comm, buffer):
    passing = buffer.copy()
    for _ in range(comm.size - 1):
        comm.Sendrecv_replace(passing, (comm.rank + 1) % comm.size, source=(comm.rank - 1) % comm.size)
        buffer += passing
"""
STRIDED = STYLES["pickled"].replace("np.array_split(buffer, size)", "[buffer[start::size] for start in range(size)]")


def test_a_send_between_a_receive_and_its_addition_is_an_exchange():
    Path("mine.py").write_text(HEAD + EXCHANGES)
    recovered = schedule_of(NAME, range(4), 1024).schedule
    assert messages(recovered) == messages(algorithms.allreduce("recursive_doubling", 4))


@pytest.mark.parametrize(
    "text",
    [
        STYLES["pickled"].replace("target += incoming", "target += np.nan_to_num(incoming)"),
        STYLES["pickled"].replace("isend(outgoing,", "isend(outgoing.astype(float),"),
        STYLES["pickled"].replace("isend(outgoing,", "isend(outgoing.tolist(),"),
        STYLES["pickled"].replace("    parts =", "    assert np.isfinite(buffer).all(), str(buffer)\n    parts ="),
    ],
    ids=["cleaned", "widened", "listed", "inspected"],
)
def test_a_function_that_changes_or_reads_its_values_is_drawn(text):
    Path("mine.py").write_text(text)
    assert messages(schedule_of(NAME, range(4), 1024).schedule) == messages(algorithms.allreduce("ring", 4))


def test_a_strided_message_counts_once():
    Path("mine.py").write_text(STRIDED)
    assert cost.count(schedule_of(NAME, range(4), 1024).messages).messages.tolist() == [6] * 4


def test_show_and_predict_give_what_they_give_for_the_schedule():
    shown = cli_output(main, "show", "explicit:ring", "-n", 3, "--figure", "ring.svg")
    assert cli_output(main, "show", "ring", "-n", 3) in shown
    assert Path("ring.svg").exists()
    table = cli_output(main, "predict", "binary_blocks", "explicit:binary_blocks", "-n", 6)
    first, second = (line.split("binary_blocks")[1].split() for line in table.splitlines() if line.startswith("│"))
    assert first == second


@pytest.mark.parametrize(
    ("text", "code", "reason"),
    [
        (STYLES["collectives"], 2, "the messages of its Reduce_scatter at mine.py:7 are MPI's own"),
        (HEAD + PASSING, 2, "sends a copy of earlier data"),
        (STYLES["odd_even"].replace("rank % 2 == 0", "True"), 1, "deadlock"),
    ],
    ids=["collectives", "copies", "wrong"],
)
def test_otherwise_they_say_why_not(text, code, reason):
    Path("mine.py").write_text(text)
    assert reason in cli_output(main, "show", NAME, "-n", 4, code=code)
    assert reason in cli_output(main, "predict", "ring", NAME, "-n", 4)
    assert reason in cli_output(main, "predict", NAME, "-n", 4, code=code)
