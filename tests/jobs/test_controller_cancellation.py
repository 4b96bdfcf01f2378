"""Ctrl-C, dead clients and `controller stop` while a function does not return."""

import asyncio
import ctypes
import os
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from types import SimpleNamespace

import numpy as np
import pytest
from support.local_service import running
from support.waiting import eventually

from hpcdist import ArgumentError, HostError, controller
from hpcdist.controller.attach import FUNCTIONS, STATUS, reach
from hpcdist.tools.bench.harness.processes import HPCDIST, terminate
from hpcdist.util.signals import handled
from hpcdist.util.watchdog import current_frames

pytestmark = pytest.mark.limit(300)
LINE = r"test_controller_cancellation.py, line \d+, in "


def functions():
    """Return the sharded functions of these tests. They are nested, so that they are sent by value."""

    def sleeps(x):
        while True:
            time.sleep(0.01)

    def spins(x):
        while True:
            with suppress(Exception):
                x = x + 1

    def resists(x):
        while True:
            with suppress(BaseException):
                time.sleep(1000)

    def holds_the_gil(x):
        ctypes.PyDLL(None).sleep(1000)

    def double(x):
        return 2 * x

    plain = (sleeps, spins, resists, holds_the_gil, double)
    for each in plain:
        each.__qualname__ = each.__name__
    return SimpleNamespace(**{each.__name__: controller.sharded(each, like=np.copy) for each in plain})


F = functions()


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    with running(tmp_path_factory.mktemp("service"), (2, 1)) as found:
        yield found


def status(file):
    return reach(file, STATUS, 0.0)[1]


def executes(file, text, hosts=1):
    return sum(text in line for line in reach(file, FUNCTIONS, 0.0)[1]) == hosts


def slices(client):
    """Return a slice of each whole island, the largest first."""
    islands = sorted(client.islands(), key=lambda each: -len(each.ranks))
    return [client.allocate(len(each.ranks), each.number) for each in islands]


def doubles(client, devices):
    return F.double.on(devices)(client.scatter([1, 2], devices)).get().tolist() == [2, 4]


def ctrl_c(call, when=lambda: True):
    """Press Ctrl-C once `when()` holds and `call` waits for the controller. Return the `KeyboardInterrupt`."""
    main = threading.get_ident()

    def is_waiting():
        frame = current_frames()[main]
        return frame.f_code.co_name == "wait" and frame.f_back.f_code.co_name == "result"

    def press():
        try:
            eventually(lambda: when() and is_waiting())
        finally:
            signal.pthread_kill(main, signal.SIGINT)

    with ThreadPoolExecutor(1) as pool, handled([signal.SIGINT], signal.default_int_handler):
        pressed = pool.submit(press)
        with pytest.raises(KeyboardInterrupt) as caught:
            call()
        pressed.result()
    return caught


@pytest.mark.long
@pytest.mark.parametrize("name", ["sleeps", "spins"])
def test_ctrl_c_interrupts_the_function_and_keeps_the_client_and_its_arrays(file, name):
    with controller.connect(file) as client:
        first, second = slices(client)
        x = client.scatter([1, 2], first)
        y = getattr(F, name).on(first)(x)
        later = [F.double.on(second)(y) for _ in range(40)]  # more than the hosts are sent ahead
        ctrl_c(y.get, lambda: executes(file, f"in {name})", 2)).match(LINE + name)
        assert doubles(client, second)
        with pytest.raises(HostError, match=rf"(?s){name} was cancelled on rank.*in {name}"):
            y.get()
        for each in (later[0], later[-1], F.double.on(second)(later[-1]), F.double.on(first)(y)):
            with pytest.raises(HostError, match="was cancelled"):
                each.get()
        assert F.double.on(first)(x).get().tolist() == [2, 4]
        assert F.double.on(second)(F.double.on(first)(x)).get().tolist() == [4, 8]


@pytest.mark.soak
def test_ctrl_c_frees_a_client_whose_queue_is_full(file):
    with controller.connect(file) as client:
        first, _ = slices(client)
        x = client.scatter([1, 2], first)

        def submit():
            while True:
                F.sleeps.on(first)(x)

        ctrl_c(submit, lambda: status(file)["runs"] > 256)
        assert doubles(client, first)


@pytest.mark.soak
def test_ctrl_c_spares_the_function_of_another_client_until_that_dies(file):
    with controller.connect(file) as client:
        owner = client.new_client()
        devices, _ = slices(owner)
        F.sleeps.on(devices)(owner.scatter([1, 2], devices))
        eventually(lambda: executes(file, "in sleeps)", 2))
        first, second = slices(client)
        x = client.scatter([1, 2], first)
        for wait in (x.get, F.double.on(first)(x).wait, client.timeline):
            ctrl_c(wait)
            assert doubles(client, second)
        said = subprocess.check_output([*HPCDIST, "controller", "status", "--file", file], text=True)
        assert said.count("is in sleeps#0 of sleeps (") == 2
        owner.disconnect()
        assert doubles(client, first)
        eventually(lambda: len(status(file)["clients"]) == 1 and sum(each.devices for each in client.islands()) == 3)


@pytest.mark.soak
def test_a_waiting_client_reports_the_function_by_name_and_line(file, monkeypatch, caplog):
    monkeypatch.setenv("HPCDIST_TIMEOUT", "0.2")
    with controller.connect(file) as client:
        _, devices = slices(client)
        y = F.sleeps.on(devices)(client.scatter([1], devices))
        ctrl_c(y.wait, lambda: "in sleeps)" in caplog.text)
    assert "still waiting after" in caplog.text


# --- services that do not survive the test ---


@contextmanager
def service(folder, islands, own_hosts=0, **variables):
    """Start a service with attached islands of one host, and yield its jobs, a client and its slices."""
    start = (*HPCDIST, "run", "-n", str(1 + own_hosts), "--") * bool(own_hosts) + (*HPCDIST, "controller", "start")
    commands = [start] + islands * [(*HPCDIST, "run", "-n", "1", "--", *HPCDIST, "controller", "attach")]
    with open(folder / "log", "w") as log:
        streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
        options = {"cwd": folder, "env": os.environ | variables, "start_new_session": True}
        jobs = [subprocess.Popen(each, **streams, **options) for each in commands]
    try:
        client = controller.connect(folder / "controller.json", islands=islands + bool(own_hosts), timeout=120)
        try:
            yield jobs, client, slices(client)
        finally:
            client.disconnect()
    finally:
        terminate(jobs)


def begin(folder, client, name, devices):
    """Call a function that does not return, and wait until a host is in it."""
    result = getattr(F, name).on(devices)(client.scatter([1], devices))
    eventually(lambda: executes(folder / "controller.json", "GIL" if name == "holds_the_gil" else f"in {name})"))
    return result


def stop(folder):
    return subprocess.run([*HPCDIST, "controller", "stop"], cwd=folder, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("name", "code"),
    [pytest.param("sleeps", 0, marks=pytest.mark.long), pytest.param("resists", 1, marks=pytest.mark.soak)],
)
def test_stop_ends_the_service_and_an_island_that_is_in_a_function(tmp_path, name, code):
    with service(tmp_path, 1) as (jobs, client, (devices,)):
        begin(tmp_path, client, name, devices)
        assert stop(tmp_path).returncode == 0
        assert [bool(job.wait(60)) for job in jobs] == [0, code]


@pytest.mark.soak
@pytest.mark.parametrize(
    ("name", "islands", "said"),
    [("holds_the_gil", 1, "holds the GIL; kill its job"), ("resists", 0, "its job was aborted: rank 1 of island 0")],
)
def test_stop_fails_and_says_why(tmp_path, name, islands, said):
    with service(tmp_path, islands, own_hosts=1 - islands) as (jobs, client, (devices,)):
        begin(tmp_path, client, name, devices)
        done = stop(tmp_path)
        assert done.returncode == 1
        assert said in done.stderr
        jobs[0].wait(60)


@pytest.mark.soak
def test_an_island_in_a_function_exits_when_the_controller_dies(tmp_path):
    with service(tmp_path, 1) as (jobs, client, (devices,)):
        begin(tmp_path, client, "resists", devices)
        jobs[0].kill()
        assert jobs[1].wait(60)
    assert "lost its connection to the controller while executing resists#0" in (tmp_path / "log").read_text()


@pytest.mark.soak
@pytest.mark.parametrize("name", ["resists", "holds_the_gil"])
def test_an_island_in_a_function_that_cannot_be_interrupted_gets_no_new_slices(tmp_path, name):
    file = tmp_path / "controller.json"
    with service(tmp_path, 2, HPCDIST_TIMEOUT="off") as (_, client, (first, _)):  # so that the host is never removed
        y = begin(tmp_path, client, name, first)
        ctrl_c(y.get)
        eventually(lambda: status(file)["islands"][0]["blocked"])
        with client.new_client() as other:
            with pytest.raises(ArgumentError, match="island 0 gets no new slices"):
                other.allocate(1, 0)
            assert all(doubles(other, other.allocate(1)) for _ in range(3))


@pytest.mark.soak
@pytest.mark.parametrize("name", ["resists", "holds_the_gil"])
def test_a_function_that_cannot_be_interrupted_costs_only_its_island(tmp_path, name):
    log = tmp_path / "log"
    with service(tmp_path, 2, HPCDIST_TIMEOUT="15") as (_, client, (first, second)):
        y = begin(tmp_path, client, name, first)
        if name == "resists":  # after Ctrl-C, the host might be removed before its watchdog reports
            eventually(lambda: "is busy in other code: resists#0 of resists (" in log.read_text(), story=log.read_text)
        ctrl_c(y.get)
        with pytest.raises(HostError, match="was cancelled"):
            y.get()
        assert [each.number for each in client.islands()] == [1]
        assert doubles(client, first)  # the slice has moved, and the cancelled run was not restarted there
        assert doubles(client, second)
    assert "waiting for each other" not in log.read_text()


# --- a notebook ---

CONNECT = """
import time
import numpy as np
from hpcdist import controller
client = controller.connect()
devices = client.allocate(2, {island})
x = client.scatter([1, 2], devices)
def helper(x):
    return x + 1
@controller.sharded
def outer(x):
    return helper(x)
@controller.sharded(like=np.copy)
def endless(x):
    while True:
        time.sleep(0.01)
"""


@pytest.mark.soak
def test_a_jupyter_kernel_redefines_fails_interrupts_and_restarts_beside_another_client(file, tmp_path, monkeypatch):
    manager = pytest.importorskip("jupyter_client.manager", reason="needs the extra test-jupyter")
    for name in ("JUPYTER_RUNTIME_DIR", "JUPYTER_DATA_DIR", "IPYTHONDIR"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setenv("HPCDIST_CONTROLLER", str(file))
    large, small = (each["number"] for each in sorted(status(file)["islands"], key=lambda each: -len(each["ranks"])))
    ended, checked = threading.Event(), []

    def compute():
        with controller.connect(file) as client:
            devices = client.allocate(1, small)
            while not ended.wait(0.01):
                x = np.arange(100) + len(checked)
                checked.append(np.array_equal(F.double.on(devices)(client.scatter(x, devices)).get(), 2 * x))

    def cell(code, meanwhile=lambda: None):
        """Execute a cell, and return its output or its traceback once the other client has had another result."""
        output, before, request, content = [], len(checked), notebook.execute(code, stop_on_error=False), {}
        meanwhile()
        while content.get("execution_state") != "idle":
            message = notebook.get_iopub_msg(timeout=120)
            content = message["content"] if message["parent_header"].get("msg_id") == request else {}
            output += [content.get("text", ""), *content.get("traceback", ())]
        eventually(lambda: len(checked) > before or other.done())
        return "".join(output)

    def interrupt():
        eventually(lambda: executes(file, "in endless)", 2))
        kernel.interrupt_kernel()

    call = "print(outer.on(devices)(x).get())"
    kernel, notebook = manager.start_new_kernel(cwd=tmp_path)
    with ThreadPoolExecutor() as pool:
        other = pool.submit(compute)
        try:
            assert cell(CONNECT.format(island=large) + call) == "[2 3]\n"
            assert cell("def helper(x):\n    return x + 100\n" + call) == "[101 102]\n"
            failed = cell(
                "def fails(x):\n    return x[9]\ncontroller.sharded(fails, like=np.copy).on(devices)(x).get()"
            )
            assert "IndexError" in failed
            assert "return x[9]" in failed
            interrupted = cell("endless.on(devices)(x).get()", interrupt)
            assert "KeyboardInterrupt" in interrupted
            assert "in endless)" in interrupted
            assert cell(call) == "[101 102]\n"
            notebook.execute("endless.on(devices)(x).get()")
            eventually(lambda: executes(file, "in endless)", 2))
            kernel.restart_kernel()
            notebook.wait_for_ready(120)
            assert cell(CONNECT.format(island=large) + call) == "[2 3]\n"
            eventually(lambda: len(status(file)["clients"]) == 2)
        finally:
            ended.set()
            notebook.stop_channels()
            kernel.shutdown_kernel(now=True)
            asyncio.get_event_loop().close()  # jupyter_client has made it
            asyncio.set_event_loop(None)
        other.result()
    assert all(checked)
    print("results of the other client:", len(checked))
