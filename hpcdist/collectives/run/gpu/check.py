"""Choose the interpreter of device graphs. The compiled one must first pass a small all-reduce on the communicator.

Both send the same messages and give the same bits, so the ranks need not agree on a forced choice.
A waiting rank polls without sleeping, unless ranks share cores.
"""

from __future__ import annotations

import os
from dataclasses import replace
from time import monotonic, sleep

import numpy as np

from hpcdist.collectives.agree.call_info import warn_once
from hpcdist.collectives.agree.signature import Signature
from hpcdist.collectives.choose.decision import Decision, chosen_schedule
from hpcdist.collectives.run.gpu.device_run import DeviceRun
from hpcdist.collectives.run.gpu.reference import PythonRun
from hpcdist.collectives.run.host.executor import agreed_on_engine, engine_here
from hpcdist.collectives.run.lifecycle import Bound
from hpcdist.collectives.run.plan_executor import PlanExecutor, SetUp
from hpcdist.device import Accelerator
from hpcdist.device.ipc_handles import AlreadyMappedError
from hpcdist.device.paths import PEER_SUM
from hpcdist.errors import AgreedError
from hpcdist.kernels.extension import cause, remedy
from hpcdist.mpi.collective_errors import Failure, on_all, raise_together
from hpcdist.transport.mpi import MpiTransport
from hpcdist.util import watchdog

EXECUTOR = "HPCDIST_GPU_EXECUTOR"
PEER_BLOCKS = "HPCDIST_PEER_BLOCKS"
CHOICES = {EXECUTOR: ("compiled", "python"), PEER_SUM: ("read", "copy")}
COUNT = 256  # elements of the check
POLL_SECONDS = 0.001


def setting(name: str) -> str:
    """Return the environment variable `name`, or "" if it is not set. Raise ValueError if it is invalid."""
    value = os.environ.get(name, "")
    if value not in ("", *CHOICES[name]):
        raise ValueError(f"{name} must be {' or '.join(CHOICES[name])}, not {value!r}")
    return value


def peer_blocks() -> int | None:
    """Return HPCDIST_PEER_BLOCKS, or None if it is not set. Raise ValueError if it is invalid."""
    value = os.environ.get(PEER_BLOCKS, "")
    if value and not value.isdecimal():
        raise ValueError(f"{PEER_BLOCKS} must be a number of thread blocks, or 0 for no bound, not {value!r}")
    return int(value) if value else None


def interpreter_class(transport: MpiTransport, decision: Decision) -> type[DeviceRun]:
    """Return the interpreter for a plan, after `check_once`. Raise an error if a forced one cannot run."""
    forced = setting(EXECUTOR)
    is_usable = transport.compiles_graphs[decision.path, decision.node_path]
    if forced == "python" or not (forced or is_usable):
        return PythonRun
    if not engine_here(transport)[0]:
        raise RuntimeError(f"{EXECUTOR}=compiled, but there is no compiled code: {cause()}; {remedy()}")
    from hpcdist.collectives.run.gpu.compiled import CompiledRun

    return CompiledRun


def check_once(plans: PlanExecutor, device: Accelerator) -> None:
    """Find out whether the compiled interpreter works on the paths of `plans`, unless that is known. Collective."""
    transport = plans.transport
    paths = plans.decision.path, plans.decision.node_path
    if paths in transport.compiles_graphs:
        return
    forced, *_ = on_all(transport.comm, lambda: (setting(EXECUTOR), setting(PEER_SUM), peer_blocks()))
    answers = transport.exchange((engine_here(transport), not forced), "choose the executor for their GPUs")
    engines, wishes = zip(*answers, strict=True)
    transport.compiles_graphs[paths] = agreed_on_engine(engines)  # the check's own run reads this
    if not (transport.compiles_graphs[paths] and any(wishes)):
        return
    signature = Signature("allreduce", COUNT, "float32", "sum", "halving_doubling", memory=device.kind)
    decision = replace(plans.decision, signature=signature)
    tag = transport.take_tag()
    try:
        _check(type(plans)(SetUp(transport, decision, chosen_schedule(decision), tag, None, None)), device)
        transport.exchange(None, "unmap each other's memory")
        transport.return_tag(tag)  # after a failure, its messages may still arrive
    except AgreedError as error:
        if Failure.of(error).stems_from(AlreadyMappedError):  # the plan takes another path
            del transport.compiles_graphs[paths]
            raise
        transport.compiles_graphs[paths] = False
        warn_once(
            f"hpcdist: GPU collectives use the slower Python executor, because the compiled one failed its check: "
            f"{error}. Please report this with `hpcdist gpu-report`; {EXECUTOR}=python skips the check"
        )


def _check(plans: PlanExecutor, device: Accelerator) -> None:
    """Raise AgreedError on all ranks unless an all-reduce gives the host's sum. Collective."""
    transport = plans.transport
    values = np.arange(COUNT, dtype=np.float32)
    offsets = np.arange(transport.size) % 16  # the sums stay exact
    out = on_all(transport.comm, lambda: device.put(np.zeros_like(values)))
    run = on_all(transport.comm, lambda: plans.bind(device.put(values + np.float32(offsets[transport.rank])), out))
    try:
        on_all(transport.comm, run.connect)
        _run_together(run, transport)
        is_right = on_all(transport.comm, lambda: (device.get(out) == values * transport.size + offsets.sum()).all())
        raise_together(transport.exchange(None if is_right else "the sum is wrong", "compare their sums"))
    finally:
        run.free()


def _run_together(run: Bound, transport: MpiTransport) -> None:
    """Run in the interpreter's thread, and stop on all ranks if that fails on one. Collective."""
    deadline = monotonic() + watchdog.timeout()

    def is_done() -> bool:
        sleep(POLL_SECONDS)
        if not run.test() and monotonic() > deadline:
            raise TimeoutError(run.describe())
        return not run.running

    on_all(transport.comm, run.start)
    on_all(transport.comm, run.hand_over)
    while not all(transport.exchange(on_all(transport.comm, is_done), "check the executor for their GPUs")):
        pass
