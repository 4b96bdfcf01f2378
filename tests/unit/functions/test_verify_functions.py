"""`hpcdist verify` on plain mpi4py code: correct functions pass, and a fault is named and located."""

import re
from pathlib import Path

import pytest
from support.commands import cli_output
from support.function_styles import HEAD, SENDRECV, STYLES, SWING, ring

from hpcdist.cli.main import main


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def verify(text, ranks="3", code=1, *options):
    Path("mine.py").write_text(text)
    return cli_output(main, "verify", "explicit:mine.py:allreduce", "-n", ranks, *options, code=code)


def function(*lines):
    return f"{HEAD}def allreduce(comm, buffer):\n" + "".join(f"    {line}\n" for line in lines)


SUM = "comm.Allreduce(MPI.IN_PLACE, buffer)"
CORRECT = STYLES | {
    "persistent for one step": ring(
        "requests = [comm.Send_init(outgoing, right), comm.Recv_init(incoming, left)]",
        "MPI.Prequest.Startall(requests)",
        "MPI.Request.Waitall(requests)",
        "for request in requests: request.Free()",
    ),
    "probe": ring(
        "request = comm.Isend(outgoing.tobytes(), right)",
        "status = MPI.Status()",
        "while not comm.Iprobe(left, status=status): __import__('time').sleep(1)",
        "incoming = np.empty(status.Get_count(MPI.FLOAT), 'f')",
        "comm.Recv(incoming, left)",
        "request.Wait()",
    ),
    "freed request": ring("comm.Isend(outgoing, right).Free()", "comm.Recv(incoming, left)", "comm.Barrier()"),
    "frees if it can": function(SUM, "own = comm.Dup()", "own.free()", "own.free()", "MPI.COMM_WORLD.free()"),
    "sum in float64": function("wide = buffer.astype(float)", "comm.Allreduce(MPI.IN_PLACE, wide)", "buffer[:] = wide"),
    "padded": function(
        "count = -(-buffer.size // comm.size)",
        "padded = np.empty(count * comm.size, 'f')",
        "padded[: buffer.size] = buffer",
        "parts = np.empty((comm.size, count), 'f')",
        "comm.Ialltoall(padded, parts).Wait()",
        "comm.Allgather(parts.sum(0), padded)",
        "buffer[:] = padded[: buffer.size]",
    ),
    "through a root": function(
        "parts = comm.gather(buffer)", "buffer[:] = comm.bcast(sum(parts) if comm.rank == 0 else None)"
    ),
    "script": f"{SENDRECV}\nworld = MPI.COMM_WORLD.Dup()\nallreduce(world, np.ones(9))\nprint(world.allreduce(1))",
    "seeded order": function(
        "order = np.random.permutation(buffer.size)[:: random.choice([1, -1])]",
        "buffer[order] = sum(comm.allgather(buffer[order]))",
    )
    + "import random\nrandom.seed(1)\nnp.random.seed(1)\n",
    "phases of explicit": "from hpcdist.explicit import allreduce",
    "annotated": f"{SENDRECV}\ndef unused(comm: MPI.Cartcomm | None, window: MPI.Win): ...",
}


@pytest.mark.sampled
@pytest.mark.parametrize("style", CORRECT)
def test_a_correct_function_is_verified(style):
    output = verify(CORRECT[style], "1,3,4", 0)
    assert "verified for 3 sizes (1,3,4)" in output
    assert "not checked" not in output


def test_swing_with_indexed_types_gets_true_verdicts():
    assert "verified for 3 sizes (2, 4, 8;" in verify(SWING, "2-8", 0)
    assert "wrong sum" in verify(SWING.replace("for block in own:", "for block in own[:1]:"), "4")


# The text, and what the report must say. HERE stands for the file and the line with that comment.
WRONG = {
    "sends first": (
        ring("comm.Send(outgoing, right, 4)  # HERE", "comm.Recv(incoming, left)"),
        "rank 2 waits in Send to rank 0, tag 4, at HERE",
        "only while MPI buffers",
    ),
    "pickles first": (ring("comm.send(outgoing, right)", "incoming = comm.recv(source=left)"), "use sendrecv or isend"),
    "other tags": (
        ring("comm.Sendrecv(outgoing, right, 1, incoming, left, 2)  # HERE"),
        "rank 0 waits in Sendrecv from rank 2, tag 2, at HERE",
    ),
    "polls for ever": (
        ring("request = comm.Irecv(incoming, left)", "while not request.Test(): pass  # HERE"),
        "rank 1 waits in a loop of Test at HERE for its Irecv from rank 0",
    ),
    "frees twice": (function(SUM, "own = comm.Dup()", "own.Free()", "own.Free()  # HERE"), "HERE", "MPI_ERR_COMM"),
    "frees the world": (function(SUM, "MPI.COMM_WORLD.Free()  # HERE"), "HERE", "MPI_ERR_COMM"),
    "one rank leaves": (
        function("if comm.rank:", "    comm.Barrier()  # HERE"),
        "Barrier, at HERE",
        "rank 0 has returned",
    ),
    "other collectives": (
        function("comm.Bcast(buffer, root=comm.rank)  # HERE"),
        "rank 1 calls Bcast with root 1 at HERE, but rank 0 calls Bcast with root 0",
    ),
    "open request": (
        ring("comm.Isend(outgoing.copy(), right)  # HERE", "comm.Recv(incoming, left)"),
        "without a Wait for its Isend to rank .*, at HERE",
    ),
    "one Test": (
        ring("request = comm.Isend(outgoing.copy(), right)  # HERE", "comm.Recv(incoming, left)", "request.Test()"),
        "without a Wait .* HERE",
    ),
    "send buffer changed": (
        ring(
            "copy = outgoing.copy()",
            "request = comm.Isend(copy, right)  # HERE",
            "comm.Recv(incoming, left)",
            "copy += 1",
            "request.Wait()",
        ),
        "changes the buffer of its Isend .* at HERE",
    ),
    "read too early": (
        ring(
            "late = np.zeros_like(incoming)",
            "request = comm.Irecv(late, left)  # HERE",
            "comm.Send(outgoing, right)",
            "incoming[:] = late",
            "request.Wait()",
        ),
        "the buffer of the Irecv at HERE is read before a Wait",
    ),
    "one buffer twice": (
        function("comm.Sendrecv(buffer, comm.rank, recvbuf=buffer)  # HERE"),
        "overlapping buffers to Sendrecv at HERE",
    ),
    "never written": (
        function(SUM, "scratch = np.empty(buffer.size, 'f')  # HERE", "buffer += 0 * scratch"),
        "the array from empty at HERE is never written",
    ),
    "float64 scratch": (
        ring("incoming = np.empty(target.size)", "comm.Sendrecv(outgoing, right, recvbuf=incoming)  # HERE"),
        "sends float32 .* at HERE takes float64",
    ),
    "truncated": (ring("comm.Sendrecv(buffer.copy(), right, recvbuf=incoming)  # HERE"), "at HERE takes at most"),
    "long pickle": (
        ring("request = comm.irecv(source=left)  # HERE", "comm.send(outgoing, right)", "incoming = request.wait()"),
        "irecv .* at HERE takes at most 32768",
        "but not with long buffers",
    ),
    "rank -1": (ring("comm.Sendrecv(outgoing, right, 0, incoming, rank - 1)  # HERE"), "HERE: .*no rank -1 among 3"),
    "typo": (function("comm.Sendrcv(buffer)  # HERE"), "HERE: AttributeError"),
    "exception": (function("raise ValueError('no')  # HERE"), "rank 0 raises an exception at HERE: ValueError: no"),
    "abort": (function("comm.Abort(3)  # HERE"), r"calls Abort\(3\) at HERE"),
    "missing rank": (function("buffer *= comm.rank != 1", SUM), r"buffer\[0:66\] lacks rank 1\n"),
    "doubled ranks": (function("buffer[5:9] *= 1 + (comm.rank > 0)", SUM), r"buffer\[5:9\] has ranks 1, 2 twice\n"),
    "shifted": (
        function(SUM, "buffer[:] = np.roll(buffer, -7)"),
        r"the sums that belong to the elements from buffer\[7\]",
    ),
    "half precision": (function("buffer[:] = buffer.astype('e')", SUM), "is off by up to 0.00"),
    "mean": (function(SUM, "buffer /= comm.size"), "gives the mean"),
    "copy": (function("return comm.allreduce(buffer)"), "returns the sums in another array"),
    "rounding": (function("buffer[:] = sum(np.roll(comm.allgather(buffer), comm.rank, 0))"), "round differently"),
    "remainder": (
        SENDRECV.replace("array_split(buffer,", "split(buffer[: len(buffer) // size * size],"),
        r"buffer\[66:68\] lacks ranks 1, 2",
        "only with lengths that the ranks divide",
    ),
    "short": (function("assert buffer.size >= comm.size", SUM), "but not with fewer elements than ranks"),
    "order of arrival": (
        function(
            "if comm.rank:",
            "    comm.Send(buffer, 0)",
            "else:",
            "    rows = np.empty((2, buffer.size), 'f')",
            "    for row in rows: comm.Recv(row)",
            "    buffer += rows[0]",
            "    comm.Send(buffer, 1)",
            "if comm.rank == 1: comm.Recv(buffer, 0)",
            "buffer *= comm.rank > 0",
            SUM,
        ),
        "only if the messages arrive in another order",
        "its Recv from any rank at mine.py:8",
    ),
    "total is never cleared": (
        function(
            "total = allreduce.__dict__.setdefault(buffer.size, 0 * buffer)",
            "total += buffer",
            "comm.Allreduce(total, buffer)",
        ),
        "this is call 2 in a row|only after earlier calls",
        "not with .*repeated calls",
    ),
    "hundredth call": (
        function(SUM, "allreduce.calls = getattr(allreduce, 'calls', 0) + 1", "buffer *= allreduce.calls != 700"),
        "this is call \\d+ in a row",
    ),
    "medium": (function("if not 4096 <= buffer.nbytes < 1 << 18:", f"    {SUM}"), "but not with long buffers"),
    "one length": (function("LIMIT = 1234", "if buffer.nbytes != 4 * LIMIT:", f"    {SUM}"), "with 1234 elements"),
    "very long": (function("comm.Allreduce(MPI.IN_PLACE, buffer[: 3 << 20])"), r"buffer\[3145728:"),
    "clipped": (function("np.clip(buffer, -1e4, 1e4, out=buffer)", SUM), "the buffers hold huge values"),
    "flushed": (function("buffer[abs(buffer) < 1e-8] = 0", SUM), "the buffers hold tiny values"),
    "skips zeros": (function("if buffer.any():", f"    {SUM}"), "the buffers hold mostly zeros"),
    "divides by the largest": (
        function("top = comm.allreduce(abs(buffer).max(), MPI.MAX)", "buffer *= top / top", SUM),
        "the buffers hold only zeros",
    ),
    "chooses by its own density": (
        function("if 0 < np.count_nonzero(buffer[:30]) < 2 and buffer[0] and buffer.size > 30: comm.Barrier()", SUM),
        "mostly zeros on one rank",
    ),
    "takes a sum of zero for zeros": (
        function("if buffer.size > 9 and buffer.sum() == 0: buffer[:] = 0", SUM),
        "values that add up to zero",
    ),
    "short gaps": (
        function(
            "at = np.flatnonzero(buffer)",
            "values = buffer[at]",
            "buffer[:] = 0",
            "buffer[np.diff(at, prepend=0).astype('u1').cumsum()] = values",
            SUM,
        ),
        "mostly zeros on one rank",
    ),
    "one scale": (
        function("top = 4 * comm.allreduce(abs(buffer).max(), MPI.MAX)", "buffer[abs(buffer) < top / 1e9] = 0", SUM),
        "both tiny and huge values",
    ),
    "one node": (
        function("node = comm.Split_type(MPI.COMM_TYPE_SHARED)", "node.Allreduce(MPI.IN_PLACE, buffer)", "node.Free()"),
        "the ranks are on the nodes 0, 0, 1",
    ),
    "one host name": (
        function("import socket", "if len({*comm.allgather(socket.gethostname())}) == 1:", f"    {SUM}"),
        "not with several nodes",
    ),
    "on GPUs": (
        function("if isinstance(buffer, np.ndarray):", f"    {SUM}", "else:", "    comm.allreduce(buffer.get())"),
        "the buffers are CuPy arrays",
    ),
    "on hosts": (
        function("import cupy", "if isinstance(buffer, cupy.ndarray):", f"    {SUM}"),
        "the buffers are NumPy arrays",
    ),
    "float64": (
        function("if buffer.dtype == np.float64:", "    buffer *= comm.size", "else:", f"    {SUM}"),
        "NumPy arrays of float64",
    ),
    "kept by address": (
        function(
            "kept = vars(allreduce).setdefault(str(buffer.ctypes.data), buffer)",
            "comm.Allreduce(MPI.IN_PLACE, kept)",
        ),
        "only after earlier calls",
    ),
    "unequal segments": (
        function(
            "count = -(-np.array_split(buffer, comm.size)[comm.rank].size // 3000)",
            "for _ in range(max(count, 1)): comm.Barrier()",
            SUM,
        ),
        "with (2251|9001) elements",
    ),
    "tag from a hash": (
        ring("tag = hash('ring') % 32768", "comm.Sendrecv(outgoing, right, tag, incoming, left, tag)"),
        "deadlock",
    ),
    "skips small changes": (
        function(
            "kept = vars(allreduce).setdefault(str(buffer.size), buffer.copy())",
            "kept[:] = kept if np.allclose(kept, buffer, atol=0) else buffer",
            "comm.Allreduce(kept, buffer)",
        ),
        "almost the values of the previous call",
    ),
    "unseeded order": (
        function("order = np.random.permutation(buffer.size)", "buffer[order] = sum(comm.allgather(buffer[order]))"),
        "wrong sum",
    ),
    "kept scratch": (
        function("global room", "room = globals().get('room') or [np.empty_like(buffer)]", "room[0][:] = buffer", SUM),
        "only after earlier calls",
    ),
}


@pytest.mark.parametrize("fault", WRONG)
def test_a_fault_is_named_and_located(fault):
    text, *expected = WRONG[fault]
    output = verify(text)
    line = next((number for number, line in enumerate(text.splitlines(), 1) if "# HERE" in line), 0)
    for pattern in expected:
        assert re.search(pattern.replace("HERE", f"mine.py:{line}"), output)
    assert len(output.splitlines()) <= 12
    unchanged = "copy", "medium", "one length", "one host name", "on GPUs", "on hosts"
    for advice, causes in {"MPI buffers": "first", "in place": unchanged, "the mean": "mean"}.items():
        assert advice not in output or fault.endswith(causes)


def test_the_report_says_which_rank_counts_work():
    text = SENDRECV.replace("    parts =", "    assert size & (size - 1) == 0\n    parts =")
    assert "It works only for powers of two (1, 2, 4 ranks)." in verify(text, "1-5")
    assert "It works only on 1-2, 4-5 ranks." in verify(function("assert comm.size != 3", SUM), "1-5")


def test_each_rank_has_its_own_sibling_modules_and_a_fault_is_located_in_them():
    Path("package").mkdir()
    Path("package/ranks.py").write_text(f"{HEAD}RANK = MPI.COMM_WORLD.Dup().rank")
    text = SENDRECV.replace("    rank = comm.Get_rank()", "    from package.ranks import RANK as rank")
    Path("coursework.py").write_text(text)
    adapter = "import coursework\ndef allreduce(comm, buffer):\n    coursework.allreduce(comm, buffer)"
    verify(adapter, "3", 0)
    Path("coursework.py").write_text(text.replace("left, 3)", "left, 44)"))
    assert "tag 44, at coursework.py:14" in verify(adapter)


def test_numpy_stands_in_for_cupy():
    text = "import cupy as cp\n" + ring(
        "cp.cuda.get_current_stream().synchronize()",
        "incoming = cp.asarray(comm.sendrecv(outgoing.get(), right, source=left))",
    )
    assert "waits for the stream were not checked" in verify(text, "3", 0)


def test_the_ranks_of_a_node_share_a_communicator():
    text = function("comm.Split_type(MPI.COMM_TYPE_SHARED).Allreduce(MPI.IN_PLACE, buffer)")
    verify(text, "4", 0, "--ranks-per-node", "4")
    assert "lacks ranks 2, 3" in verify(text, "4", 1, "--ranks-per-node", "2")


@pytest.mark.parametrize(
    ("lines", "place"),
    [
        ((SUM, "if comm.size > 100:", "    buffer[0] = 0"), 6),
        (("if comm.size > 100:", "    return", SUM), 5),
        (("r = comm.Iallreduce(MPI.IN_PLACE, buffer)", "while not r.Test() and MPI.Wtime() < 1e99: pass"), 5),
        (("try:", f"    {SUM}", "except MPI.Exception:", "    comm.Barrier()"), 7),
        ((SUM, "if comm.size > 100:", "    print(comm.allreduce(1))"), 6),
        (("began = MPI.Wtime()", "took = MPI.Wtime() - began", "parts = 1 if took > 1e9 else 2", SUM), 6),
        (
            (
                "def other(*_):",
                "    comm.Barrier()",
                "(other if comm.size > 100 else comm.Allreduce)(MPI.IN_PLACE, buffer)",
            ),
            5,
        ),
    ],
)
def test_a_branch_that_never_ran_is_named(lines, place):
    first, second, *_ = verify(function(*lines), "2,3", 0).splitlines()
    assert "verified in part for 2 sizes" in first
    assert second.endswith(f"no call has reached the branch at mine.py:{place}")


def test_branches_that_only_fail_or_log_are_not_named():
    lines = (
        "if comm.size == 1:",
        "    return",
        "if buffer.ndim != 1:",
        "    raise ValueError",
        "if not buffer.size:",
        "    print()",
        "if comm.size < 2 or not len(buffer):",
        "    return",
        "comm.Get_attr(KEY)",
    )
    text = function(*lines, SUM) + "def free(comm, key, own):\n    own.Free()\n"
    text += "KEY = MPI.Comm.Create_keyval(delete_fn=free)\n"
    text += "def main():\n    allreduce(MPI.COMM_WORLD, np.ones(3))"
    assert "verified for 2 sizes" in verify(text, "2,3", 0)


def test_a_leaked_communicator_is_named_unless_it_is_created_once():
    assert "each call creates one at mine.py:4" in verify(
        function("comm.Dup().Allreduce(MPI.IN_PLACE, buffer)"), "3", 0
    )
    once = function("if id(comm) not in vars(allreduce):", "    vars(allreduce)[id(comm)] = comm.Dup()", SUM)
    assert "leak" not in verify(once, "3", 0)


def test_a_function_for_one_kind_of_array_is_verified_for_that():
    text = "import cupy\n" + function("host = buffer.get()", "comm.Allreduce(MPI.IN_PLACE, host)", "buffer.set(host)")
    assert "NumPy arrays were not checked, because rank 0 raises" in verify(text, "3", 0)


def test_only_the_supported_rank_counts_are_tried():
    text = function("assert comm.size != 3", SUM).replace(
        "def ", "from hpcdist.algorithms import supports\n@supports([2, 4])\ndef "
    )
    assert "verified for 2 sizes (2, 4; it supports no others of 2-4)" in verify(text, "2-4", 0)
    assert "supports none" in verify(text, "3", 2)
    assert "does not support 3 ranks" in cli_output(main, "show", "explicit:mine.py:allreduce", "-n", "3", code=2)


def test_a_lossy_function_must_only_be_roughly_right():
    assert "verified" in verify(function("buffer[:] = buffer.astype('e')", SUM) + "allreduce.lossy = True", "3", 0)
    assert "lacks rank 1" in verify(function("buffer *= comm.rank != 1", SUM) + "allreduce.lossy = True")


NO_VERDICT = {
    "window": (
        function("try: MPI.Win.Create(buffer, comm=comm)", "except BaseException: pass"),
        "MPI.Win.Create at mine.py:4",
    ),
    "intercommunicator": (function("comm.Create_intercomm(0, comm, 0)"), "it uses Create_intercomm at mine.py:4"),
    "kernel": (function("import cupy", "cupy.RawKernel('', 'add')"), "cupy.RawKernel"),
    "hpcdist": (function("import hpcdist", "hpcdist.allreduce(comm, buffer)"), "is not simulated"),
    "thread": (
        function(
            "import threading", "thread = threading.Thread(target=comm.Barrier)", "thread.start()", "thread.join()"
        ),
        "a thread of its own",
    ),
    "crash": (function("import ctypes", "ctypes.string_at(0)"), "signal 11"),
    "signature": ("def allreduce(send, recv, comm, op): ...", "must be a function of (comm, buffer)"),
    "syntax": ("def allreduce(", "SyntaxError"),
    "endless messages": (function("while True: comm.sendrecv(0, comm.rank)"), "has not ended within the limit"),
    "endless loop": (function("while True: pass"), "does not end: rank 0 has been at mine.py:4"),
}


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=[pytest.mark.soak] * ("endless" in case)) for case in NO_VERDICT]
)
def test_other_code_gets_no_verdict(case):
    text, expected = NO_VERDICT[case]
    assert expected in verify(text, "2", 2)


@pytest.mark.parametrize(("ranks", "limit"), [("5000", "at most 1024 ranks"), ("1000", "the limit is 1,000,000")])
def test_too_large_a_job_is_refused_with_the_limit(ranks, limit):
    assert limit in verify(SENDRECV, ranks, 2)


def test_the_indices_of_sparse_values_must_fit_their_type():
    text = function(
        "where = np.flatnonzero(buffer)",
        "if comm.allreduce(where.size) * 10 >= buffer.size:",
        f"    return {SUM}",
        "parts = comm.allgather((where.astype(np.uint16), buffer[where]))",
        "buffer[:] = 0",
        "for index, values in parts: buffer[index] += values",
    )
    assert "hardly any values but zeros" in verify(text, "2")
    assert "verified for" in verify(text.replace("uint16", "int64"), "2", 0)
    gaps = text.replace("where.astype", "np.diff(where, prepend=0).astype").replace("[index]", "[index.cumsum()]")
    assert "hardly any values but zeros" in verify(gaps, "2")


def test_bounds_that_are_rounded_wrongly_at_few_lengths_are_found():
    text = function("end = int(7 * (buffer.size / 7))", "comm.Allreduce(MPI.IN_PLACE, buffer[:end])")
    assert "on 2 ranks, with 61 elements" in verify(text, "2")


@pytest.mark.parametrize(
    ("line", "failure"),
    [
        (SUM, None),
        ("comm.Allreduce(MPI.IN_PLACE, [buffer, MPI.FLOAT])", "on float64"),
        ("MPI.COMM_WORLD.Allreduce(MPI.IN_PLACE, buffer)", None),
        ("total = comm.reduce(buffer); buffer[:] = comm.bcast(None if MPI.COMM_WORLD.rank else total)", "on a second"),
    ],
)
def test_the_uses_that_a_function_is_not_written_for_are_named(line, failure):
    remarks = [each for each in verify(function(line), "2", 0).splitlines() if "it fails" in each]
    assert [each.startswith(f"    it fails {failure}") for each in remarks] == [True] * bool(failure)
