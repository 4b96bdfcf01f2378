"""Which functions compile, and what the refusal of the others says."""

from pathlib import Path

import numpy as np
import pytest
from support.commands import cli_output
from support.compiled_cases import ALL_AT_ONCE, FUNCTIONS, RING
from support.function_styles import HEAD, STYLES

from hpcdist import algorithms
from hpcdist.cli.main import main
from hpcdist.errors import ScheduleError
from hpcdist.functions.simulated import process

NAME = "compiled:mine.py:allreduce"


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def compiled(text, size=4, length=1003, on_gpu=False):
    Path("mine.py").write_text(text)
    return process.compiled(NAME, tuple(range(size)), length, "float32", on_gpu)


def after_ring(*lines):
    """Return a function that runs a ring, and then these lines, of which the first is line 22."""
    return RING + "\ndef allreduce(comm, buffer):\n    ring(comm, buffer)\n" + "".join(f"    {x}\n" for x in lines)


def test_a_ring_on_a_terabyte_needs_no_memory():
    recovered = compiled(STYLES["sendrecv"], 5, 2**38 + 2)
    assert recovered.schedule.text().split("\n")[1:] == algorithms.ring(5).text().split("\n")[1:]
    assert np.diff(recovered.starts).tolist() == [(2**38 + 6 - rank) // 5 for rank in range(5)]


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("buffer[:] = np.nan_to_num(buffer)", "passes the values to nan_to_num at mine.py:22"),
        ("np.clip(buffer, -1e38, 1e38, out=buffer)", "clip.* at mine.py:22"),
        ("assert buffer[0] != 12345.5", "applies not_equal to the values at mine.py:22"),
        ("assert float(buffer[0]) != 12345.5", "looks at the values at mine.py:22"),
        ("buffer[:] = buffer.astype('f8')", "converts float32 to float64 at mine.py:22"),
        ("buffer[-1] += 1e-30", r"buffer\[1002:1003\] holds a constant from mine.py:22"),
        ("memoryview(buffer).tolist()", "uses the array's memory at mine.py:22"),
        ("np.ones(buffer.size, 'f4')[:] = buffer", "uses the array's memory at mine.py:22"),
        ("buffer.copy().resize(9, refcheck=False)", "resizes an array in place at mine.py:22"),
        ("comm.Bcast(buffer)", "the messages of its Bcast at mine.py:22 are MPI's own"),
        ("buffer[:] = comm.bcast(buffer)", "the messages of its bcast at mine.py:22 are MPI's own"),
        ("type(buffer) is np.ndarray and np.nan_to_num(buffer, copy=False)", "at mine.py:20 does more than its trace"),
    ],
)
def test_a_function_that_does_more_than_move_and_add_is_refused_with_its_line(line, reason):
    with pytest.raises((ValueError, ScheduleError), match=reason):
        compiled(after_ring(line))


COUNTING = """
def allreduce(comm, buffer, calls=[0]):
    calls[0] += 1
    for part in np.array_split(buffer, 1 + (CONDITION)):
        ring(comm, part)
"""
TREE_OF_PARTS = "(terms[0] + terms[1]) + ((terms[2] + terms[3]) + (terms[4] + terms[5]))"
ROTATED = HEAD + """
def allreduce(comm, buffer):
    own, other = buffer.copy(), np.empty_like(buffer)
    for distance in range(1, comm.size):
        comm.Sendrecv(own, (comm.rank + distance) % comm.size, recvbuf=other, source=(comm.rank - distance) % comm.size)
        buffer += other
"""  # fmt: skip


@pytest.mark.parametrize(
    ("text", "size", "reason"),
    [
        (RING + COUNTING.replace("CONDITION", "calls[0] == 200"), 3, "call 200 differs"),
        (STYLES["direct"], 4, "depends on the timing of its Waitany at mine.py:12"),
        (STYLES["tree"], 3, "depends on the timing of its Recv from any rank at mine.py:11"),
        (ROTATED, 3, r"ranks 0 and \d add buffer\[0\] in different orders, at mine.py:8"),
        (HEAD + ALL_AT_ONCE.replace("SUM", TREE_OF_PARTS), 6, "adds two sums of received parts at mine.py:9"),
        (STYLES["sendrecv"].replace("target += incoming", "target[:] = incoming"), 3, "is wrong on 3 ranks"),
        (STYLES["odd_even"].replace("rank % 2 == 0", "True"), 2, "deadlock"),
        (STYLES["sendrecv"], 1025, "at most 1024 ranks"),
        (STYLES["sendrecv"], 1000, "the limit is 1,000,000"),
    ],
    ids=["counter", "waitany", "wildcard", "rotated", "tree", "wrong", "deadlock", "ranks", "messages"],
)
def test_so_is_one_without_a_fixed_schedule(text, size, reason):
    with pytest.raises((ValueError, ScheduleError), match=reason):
        compiled(text, size)


@pytest.mark.parametrize(
    "text",
    [
        HEAD + ALL_AT_ONCE.replace("SUM", "np.sum(list(terms), axis=0)"),
        STYLES["sendrecv"].replace("target += incoming", "MPI.SUM.Reduce_local(incoming, target)"),
        STYLES["sendrecv"].replace("target[:] = incoming", "target.flat[:] = np.ascontiguousarray(incoming)"),
        STYLES["sendrecv"].replace("target += incoming", "for i, x in enumerate(incoming): target[i] += x"),
    ],
    ids=["sum", "operator", "flat", "loop"],
)
def test_other_spellings_compile(text):
    assert compiled(text, length=103).starts.tolist() == [0, 26, 52, 78, 103]


def test_verify_also_compiles():
    Path("mine.py").write_text(STYLES["collectives"])
    assert "are MPI's own" in cli_output(main, "verify", NAME, "-n", 2, code=2)
    assert "it compiles" in cli_output(main, "verify", "compiled:ring", "-n", 2)


def test_too_many_slices_are_refused():
    with pytest.raises(ValueError, match=r"more than 16,384 separate slices at mine\.py:14"):
        compiled(STYLES["strided"], 2, 100_000)


def test_a_function_may_count_its_calls():
    assert len(compiled(RING + COUNTING.replace("CONDITION", "False"), 2).schedule.steps) == 2


def test_each_kind_of_array_gets_its_own_branch():
    text = (
        RING
        + "# cupy\n"
        + COUNTING.replace("calls[0] += 1", "").replace("CONDITION", "not isinstance(buffer, np.ndarray)")
    )
    assert [compiled(text, on_gpu=on_gpu).schedule.chunks for on_gpu in (False, True)] == [4, 8]


def test_a_large_job_is_compiled_for_its_own_size():
    assert len(compiled(FUNCTIONS["traeff"], 40).schedule.steps) == 12


def test_chunks_are_evened_out_for_the_engine():
    recovered = compiled(FUNCTIONS["lopsided"], 2, 12_008)
    assert np.diff(recovered.starts).tolist() == [2, 2, 2, 2, 6000, 6000]
    assert np.diff(recovered.evened().starts).tolist() == [2, 2, 2, 2, *[2000] * 6]


def test_a_packed_message_is_predicted_as_one_and_compiled_as_its_slices():
    Path("mine.py").write_text(FUNCTIONS["swing"])
    names = "halving_doubling", "explicit:mine.py:allreduce", NAME
    table = cli_output(main, "predict", *names, "-n", 8, "--nbytes", "64KiB")
    rows = {cells[1].strip(): cells[2:] for line in table.splitlines() if len(cells := line.split("│")) > 2}
    assert rows[names[1]] == rows[names[0]]
    assert [int(rows[name][1]) for name in names] == [6, 6, 11]


def test_show_draws_every_chunk():
    Path("mine.py").write_text(FUNCTIONS["swing"])
    cli_output(main, "show", NAME, "-n", 8, "--figure", "swing.svg")
    assert "c0,3..4,7" in Path("swing.svg").read_text()


def test_simulate_gives_the_time_of_the_same_schedule():
    arguments = "simulate", "--collective", "allreduce", "-n", 6, "--algorithm", "ring", "--algorithm", "compiled:ring"
    times = [line.split("│")[2] for line in cli_output(main, *arguments).splitlines() if line.startswith("│")]
    assert len(times) == 2
    assert times[0] == times[1]
