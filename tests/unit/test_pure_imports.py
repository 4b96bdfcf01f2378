"""Modules that do not need MPI must not import it: verification, the cost model and plots work without it."""

import pkgutil
from importlib.util import find_spec
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.commands import python_output

import hpcdist
from hpcdist.cli.main import main

NEED_MPI = (
    "adapters",  # it needs torch
    "collectives.call.device_calls",
    "checkpoint",
    "collectives",
    "controller.fan_out",
    "controller.sessions",
    "controller.service",
    "controller.client",
    "controller.admin_server",
    "controller.dispatch",
    "controller.host",
    "controller.interrupter",
    "controller.running_function",
    "controller.members",
    "controller.messages",
    "controller.slot_queue",
    "controller.host_program",
    "controller.runs",
    "controller.start",
    "tools.doctor",
    "train.pytorch",  # it needs torch
    "dropin",
    "collectives.run.gpu.one_kernel",
    "collectives.run.gpu.compiled",
    "collectives.run.gpu.reference",
    "collectives.run.gpu.device_run",
    "collectives.run.progress_thread",
    "collectives.run.host",
    "explicit",
    "graph.bound",
    "graph.plan",
    "faults.injection.job",
    "faults.replication.as_ranks",
    "faults.replication.replicated",
    "faults.quorum_group",
    "faults.resilient",
    "sgd.reduction.codec_state",
    "sgd.reduction.low_rank",
    "sgd.reduction.reducer",
    "sgd.reduction.bucket_reducers",
    "sgd.reduction.trial",
    *("sgd.loop.batches", "sgd.loop.driver", "sgd.loop.saver", "sgd.loop.storage"),
    *("sgd.loop.contents", "sgd.loop.loader_timeout", "sgd.loop.resume", "sgd.loop.variables", "sgd.loop.verification"),
    *("sgd.loop.kept", "sgd.loop.losses"),
    *("sgd.loop.torch_loader", "sgd.loop.torch_parts", "sgd.loop.torch_step"),  # they need torch
    *("functions.call_sites", "functions.deadlocks", "functions.failures", "functions.known_sums"),
    *(f"functions.simulated.{name}" for name in ("__main__", "buffers", "collectives", "job", "messages", "modules")),
    *(f"functions.simulated.{name}" for name in ("recovery", "requests", "stubs", "verification")),
    *(f"functions.simulated.{name}" for name in ("communicators", "datatypes", "groups", "handles", "mpi_module")),
    *(f"functions.simulated.{name}" for name in ("operators", "topologies", "compiler", "tracing")),
    *("functions.simulated.traced_arrays", "functions.simulated.traced_memory"),
    *("functions.checking", "functions.recording", "functions.sleeping", "functions.stand_in", "functions.ucx_guard"),
    "mpi.collective_errors",
    "mpi.cvars",
    "mpi.failures",
    "mpi.large_messages",
    "mpi.machine",
    "mpi.network",
    "mpi.out_of_band",
    "mpi.partners",
    "mpi.quirks",
    "mpi.threads",
    "mpi.watched",
    "mpi.world",
    "parallel.pipeline.run",
    "parallel.pipeline.tied",
    "parallel.pipeline.twins",
    "parallel.experts.dispatch",
    "parallel.experts.model",
    "parallel.experts.on_device",
    "parallel.experts.workspace",
    "sgd",
    "sweep",
    "train",
    "transport.barrier",
    "transport.channel",
    "transport.cuda_ipc",
    "transport.mailbox",
    "transport.messenger",
    "transport.mpi",
    "transport.mpi_requests",
    "transport.shared_memory",
    "transport.exchange",
)
WITHOUT_MPI = "import sys; sys.modules['mpi4py'] = None\n"  # importing it raises ModuleNotFoundError


def modules(folder, prefix):
    """Yield the names of all modules in a package without importing them."""
    for info in pkgutil.iter_modules([str(folder)], prefix):
        yield info.name
        if info.ispkg:
            yield from modules(folder / info.name.rpartition(".")[2], f"{info.name}.")


def needs(name, rooms):
    room = name.removeprefix("hpcdist.")
    return any(room == other or room.startswith(f"{other}.") for other in rooms)


def test_modules_that_do_not_need_mpi_import_without_mpi4py():
    pure = [name for name in modules(Path(hpcdist.__file__).parent, "hpcdist.") if not needs(name, NEED_MPI)]
    if not find_spec("numba"):
        pure = [name for name in pure if not name.endswith("flow_loops")]
    assert {"hpcdist.schedule.ir", "hpcdist.algorithms.ring", "hpcdist.kernels.reduce", "hpcdist.cli.main"} <= set(pure)
    each = """
import importlib, traceback
failed = []
for name in {pure}:
    try:
        importlib.import_module(name)
    except ImportError:
        failed.append(name + ": " + traceback.format_exc())
print(*failed)
"""
    assert python_output(WITHOUT_MPI + each.format(pure=pure)).strip() == ""


def test_import_blocker_hides_mpi4py():
    assert (
        python_output(WITHOUT_MPI + "try: import mpi4py\nexcept ModuleNotFoundError: print('none')").strip() == "none"
    )


def test_mpi_features_report_that_mpi4py_is_missing():
    program = "import hpcdist\ntry: hpcdist.allreduce\nexcept ModuleNotFoundError as error: print(error)"
    assert "mpi4py" in python_output(WITHOUT_MPI + program)


@pytest.mark.long
def test_verify_predict_and_show_work_without_mpi4py():
    program = """
import hpcdist
from click.testing import CliRunner
from hpcdist.cli.main import main
hpcdist.verify(hpcdist.algorithms.ring(4))
for verb in (["show", "ring", "-n", "4"], ["predict", "-n", "4"], ["verify", "-n", "4"]):
    done = CliRunner().invoke(main, verb)
    assert done.exit_code == 0, (verb, done.output)
"""
    python_output(WITHOUT_MPI + program)


def test_bench_help_works_without_mpi4py():
    program = """
from click.testing import CliRunner
from hpcdist.tools.bench.command import SUBCOMMANDS
from hpcdist.cli.main import main
for verb in SUBCOMMANDS:
    done = CliRunner().invoke(main, ["bench", verb, "--help"])
    assert done.exit_code == 0 and "--out" in done.output, (verb, done.output, done.exception)
print(len(SUBCOMMANDS))
"""
    assert int(python_output(WITHOUT_MPI + program)) > 15


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["swep"], "there is no subcommand 'swep'; did you mean 'sweep'?"),
        (["bench", "overlp"], "there is no subcommand 'overlp'; did you mean 'overlap'?"),
        (["bench", "xyz"], "there is no subcommand 'xyz'; choose from calls, algorithms, overlap, "),
    ],
)
def test_misspelled_subcommand_is_rejected_with_a_suggestion(words, said):
    done = CliRunner().invoke(main, words)
    assert done.exit_code == 2
    assert said in done.output


def test_importing_hpcdist_does_not_import_mpi():
    assert python_output("import sys, hpcdist, hpcdist.cli.main; print('mpi4py' in sys.modules)").strip() == "False"


def test_importing_hpcdist_does_not_import_numba():
    assert (
        python_output(
            "import sys, hpcdist.cli.main, hpcdist.collectives.run.bind; print('numba' in sys.modules)"
        ).strip()
        == "False"
    )
