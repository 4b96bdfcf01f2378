"""The controller as a service, with islands in separate MPI jobs and clients in processes of their own."""

import gc
import json
import linecache
import os
import random
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import numpy as np
import psutil
import pytest
from support.local_service import running
from support.waiting import eventually

from hpcdist import ArgumentError, HostError, LaunchError, controller
from hpcdist.tools.bench.harness.processes import HPCDIST

EXAMPLE = Path(__file__).parents[2] / "jobscripts" / "transformer.py"
MIB = 1 << 20


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    """Return the rendezvous file of a service with an island of two hosts and one of a single host."""
    with running(tmp_path_factory.mktemp("service"), (2, 1), "--memory", "512MiB") as found:
        yield found


@pytest.fixture
def client(file):
    with controller.connect(file) as connected:
        yield connected


def run(file, *command, **options):
    environment = os.environ | {"HPCDIST_CONTROLLER": str(file)}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False, **options)


def whole_islands(client):
    return [client.allocate(len(each.ranks), each.number) for each in client.islands()]


def test_a_script_sends_its_own_modules_and_needs_no_mpi(file, tmp_path):
    (tmp_path / "helper.py").write_text("FACTOR = 3\ndef scaled(x):\n    return FACTOR * x\n")
    (tmp_path / "script.py").write_text(
        "import sys, helper\nfrom hpcdist import controller\n"
        "client, offset = controller.connect(), 1\ndevices = client.allocate(2)\n"
        "function = controller.sharded(lambda x: helper.scaled(x) + offset).on(devices)\n"
        "print(function(client.scatter([1, 2, 3], devices)).get(), 'mpi4py.MPI' in sys.modules)\n"
    )
    done = run(file, sys.executable, tmp_path / "script.py")
    assert (done.stdout, done.stderr) == ("[ 4  7 10] False\n", "")


def test_a_redefined_function_replaces_the_old_one_as_in_a_notebook(client):
    devices = client.allocate(2)
    x = client.scatter(np.array([100, 200], np.uint8), devices)
    for number in (1, 2):
        cell = {"__name__": "__main__"}
        exec(f"def f(x, factor): return x * factor + {number}", cell)
        function = controller.sharded(cell["f"]).on(devices)
        for factor in (2, 2.0):
            np.testing.assert_array_equal(function(x, factor).get(), x.get() * factor + number, strict=True)


def test_an_error_shows_the_notebook_cell_without_the_frames_that_run_it(client):
    devices = client.allocate(1)
    cell = {"f": controller.sharded(lambda x: x[9], like=np.copy).on(devices), "x": client.scatter([1], devices)}
    with pytest.raises(HostError, match=r'called it here:\n  File "cell", line 1, in <module>\n'):
        exec(compile("f(x).get()", "cell", "exec"), cell)


def test_hosts_run_the_last_helper_and_show_the_lines_of_its_cell(client, tmp_path, monkeypatch):
    (tmp_path / "cell_library.py").write_text("def pick(x, at):\n    return x[[at]]\n")
    monkeypatch.syspath_prepend(tmp_path)
    devices, variables = client.allocate(1), {"__name__": "__main__"}

    def run_cell(name, text):  # as IPython does
        monkeypatch.setitem(linecache.cache, name, (len(text), None, text.splitlines(keepends=True), name))
        exec(compile(text, name, "exec"), variables)

    run_cell("<cell 1>", "def f(x):\n    import cell_library\n    return helper(cell_library, x)\n")
    f, x = controller.sharded(variables["f"], like=lambda x: x[:1]).on(devices), client.scatter([5, 6], devices)
    for at in (0, 1):
        run_cell(f"<cell {2 + at}>", f"def helper(library, x):\n    return library.pick(x, {at})\n")
        assert f(x).get() == 5 + at
    run_cell("<cell 4>", "def helper(library, x):\n    return library.pick(x, 9)\n")
    with pytest.raises(HostError, match=r"(?s)return helper\(cell_.*return library.pick\(x, 9\).*return x\[\[at"):
        f(x).get()


class Unloadable:
    def __reduce__(self):
        return __import__, ("a_package_that_hosts_lack",)


@pytest.mark.parametrize(
    ("function", "said"),
    [
        (lambda x: 1 / 0, "ZeroDivisionError"),
        (lambda x: sys.exit(3), "SystemExit: 3"),
        (lambda x, package=Unloadable(): x, "No module named 'a_package_that_hosts_lack'"),  # noqa: B008
    ],
)
def test_a_failing_function_raises_in_its_client_and_spares_the_hosts(client, function, said):
    devices = client.allocate(2)
    x = client.replicate([1.0], devices)
    with pytest.raises(HostError, match=said):
        controller.sharded(function, summed=True, like=lambda x: x).on(devices)(x).get()
    assert controller.sharded(lambda x: x, summed=True).on(devices)(x).get() == 2


def test_bad_requests_raise_in_the_client(client, file):
    devices = client.allocate(1)
    with pytest.raises(ArgumentError, match="cannot allocate 3 devices"):
        client.allocate(3)
    with pytest.raises(ArgumentError, match="weight must be greater than 0"):
        controller.connect(file, weight=0)
    with pytest.raises(ArgumentError, match="an array of Python objects"):
        client.scatter([None], devices)
    with client.new_client() as other, pytest.raises(ArgumentError, match="belongs to another client"):
        other.get(client.scatter([1], devices))
    with pytest.raises(LaunchError, match="has 2 islands after 0 s, but the client needs 3"):
        controller.connect(file, islands=3, timeout=0)


def test_close_raises_an_error_that_the_client_has_not_seen(client):
    devices = client.allocate(1)
    huge = controller.sharded(lambda x: np.broadcast_to(x, 1 << 30)).on(devices)
    huge(client.scatter([1.0], devices))
    with pytest.raises(MemoryError, match="needs 8 GiB on rank"):
        client.close()


def test_a_client_without_the_secret_is_refused(file, tmp_path):
    address = json.loads(file.read_text())
    forged = tmp_path / "controller.json"
    forged.touch(0o600)
    forged.write_text(json.dumps(address | {"secret": "00" * (len(address["secret"]) // 2)}))
    with pytest.raises(LaunchError):
        controller.connect(forged, timeout=0)
    controller.connect(file).close()


def test_status_lists_the_clients_and_a_second_service_is_refused(file):
    with controller.connect(file, weight=2.5):
        said = run(file, *HPCDIST, "controller", "status", "--file", file).stdout
    assert f"process {os.getpid()} on {os.uname().nodename}: weight 2.5" in said
    assert "is running; stop it" in run(file, *HPCDIST, "controller", "start", "--file", file).stderr


@pytest.mark.soak
def test_a_waiting_client_learns_that_the_service_has_stopped(tmp_path):
    with running(tmp_path, (1,)) as file:
        client = controller.connect(file)
        x = client.scatter([1], client.allocate(1))
    with pytest.raises(ConnectionResetError, match="has ended; its arrays are gone"):
        x.get()
    client.disconnect()
    assert not file.exists()


# --- killed clients ---

VICTIM = """
import numpy as np
from hpcdist import controller

client = controller.connect()
print("connected", flush=True)
slices = [client.allocate(len(each.ranks), each.number) for each in client.islands()]
arrays = []
while True:  # every kind of request: sending, tracing, calls across islands, sums and fetching
    offset = len(arrays)
    add, total = controller.sharded(lambda x: x + offset), controller.sharded(lambda x: x[:1], summed=True)
    step = client.program(lambda x: total.on(slices[0])(add.on(slices[1])(add.on(slices[0])(x))))
    arrays = [*arrays[-5:], client.scatter(np.ones((2, 1 << 19)), slices[0])]
    [step(arrays[-1]) for _ in range(6)][0].get()
"""


def held_by_hosts(client):
    """Return each host's process ID, and its numbers of arrays and programs."""

    def count(_):
        (host,) = (each for each in gc.get_objects() if type(each).__name__ == "Host" and hasattr(each, "shards"))
        return np.array([[os.getpid(), len(host.shards), len(host._programs)]])

    function = controller.sharded(count, like=lambda _: np.zeros((1, 3), int))
    with client.new_client() as own:
        rows = [function.on(each)(own.scatter(np.zeros(len(each.devices)), each)) for each in whole_islands(own)]
        return np.concatenate([each.get() for each in rows])


def resident(processes):
    return np.array([psutil.Process(int(each)).memory_info().rss for each in processes])


def keep_computing(file, weight, stop):
    """Run a program across both islands and check every result, until `stop` is set. Return the number of runs."""
    with controller.connect(file, weight) as client:
        first, second = whole_islands(client)
        mix = controller.sharded(lambda x: (5 * x + weight) % 1009)
        step = client.program(lambda x: mix.on(first)(mix.on(second)(x)))
        expected, runs = np.arange(4096), 0
        x = client.scatter(expected, first)
        while not stop.is_set():
            for _ in range(8):
                x, expected, runs = step(x), (25 * expected + 6 * weight) % 1009, runs + 1
            np.testing.assert_array_equal(x.get(), expected)
        return runs


@pytest.mark.soak
@pytest.mark.limit(600)
@pytest.mark.parametrize("kills", [3, pytest.param(30, marks=pytest.mark.soak)])
def test_killing_a_client_frees_its_memory_and_does_not_disturb_the_others(client, file, kills):
    before, stop = held_by_hosts(client), Event()
    memory, highest = resident(before[:, 0]), 0
    with ThreadPoolExecutor() as pool:
        others = [pool.submit(keep_computing, file, weight, stop) for weight in (2, 4)]
        try:
            for seed in range(kills):
                with subprocess.Popen(
                    [sys.executable, "-c", VICTIM], cwd=file.parent, stdout=subprocess.PIPE
                ) as victim:
                    victim.stdout.readline()
                    time.sleep(random.Random(seed).random())
                    highest = np.maximum(highest, resident(before[:, 0]))
                    victim.kill()
                assert victim.returncode == -signal.SIGKILL
        finally:
            stop.set()
        assert all(each.result() for each in others)
    eventually(lambda: (held_by_hosts(client) <= before).all() and not any(each.devices for each in client.islands()))
    eventually(lambda: (resident(before[:, 0]) < memory + 8 * MIB).all())
    print("MiB before, highest and after:", memory // MIB, highest // MIB, resident(before[:, 0]) // MIB)


def traffic(folder, hosts):
    """Return the messages and the bytes that a client sends for 100 runs."""
    add = controller.sharded(lambda x: x + 1)
    with running(folder, [hosts]) as file, controller.connect(file) as client:
        devices = client.allocate(hosts)
        x = client.replicate(np.zeros(1), devices)
        sent = []
        for _ in range(2):  # the first round also sends the program
            for _ in range(100):
                x = add.on(devices)(x)
            x.wait()
            sent.append(np.array([client.channel.messages_sent, client.channel.bytes_sent]))
    return (sent[1] - sent[0]).tolist()


@pytest.mark.soak
@pytest.mark.limit(600)
def test_a_client_sends_the_same_for_2_and_16_hosts(tmp_path_factory):
    few, many = (traffic(tmp_path_factory.mktemp("service"), hosts) for hosts in (2, 16))
    assert few == many


# --- the Transformer example ---


def losses_of(file, folder, way, *options):
    launcher = (*HPCDIST, "run", "-n", "2", "--") if way == "spmd" else ()
    done = run(file, *launcher, sys.executable, EXAMPLE, way, "--losses", folder / "losses", *options)
    assert done.returncode == 0, done.stderr
    return np.loadtxt(folder / "losses", ndmin=1)


@pytest.mark.soak
def test_each_way_of_training_continues_from_the_checkpoint_of_another(file, tmp_path):
    exact = ("--dtype", "float64")
    expected = losses_of(file, tmp_path, "spmd", "--steps=6", *exact)
    parts = [
        losses_of(file, tmp_path, way, f"--steps={steps}", "--checkpoints", tmp_path / "checkpoints", *exact)
        for way, steps in (("pipeline", 2), ("data-parallel", 4), ("pipeline", 6))
    ]
    np.testing.assert_allclose(np.concatenate(parts), expected, rtol=1e-12)


@pytest.mark.soak
@pytest.mark.limit(600)
@pytest.mark.parametrize(("dtype", "tolerance"), [("float32", 1e-5), ("float64", 1e-12)])
def test_three_ways_of_training_give_the_same_losses_over_200_steps(file, tmp_path, dtype, tolerance):
    expected = losses_of(file, tmp_path, "spmd", "--dtype", dtype)
    assert len(expected) == 200
    assert expected[-1] < expected[0] / 2
    for way in ("data-parallel", "pipeline"):
        found = losses_of(file, tmp_path, way, "--dtype", dtype)
        print(dtype, way, "largest difference:", abs(found - expected).max())
        np.testing.assert_allclose(found, expected, atol=tolerance, rtol=0)
