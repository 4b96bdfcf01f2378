"""Rank program: run the `distributed_test` suite of the installed PyTorch on the backend.

    hpcdist run -n 3 -- python -m hpcdist.dropin upstream_job.py NAME EVERY RECORD

The suite decides by a backend's NAME which tests apply, so "gloo" and "mpi" select more than "hpcdist". The drop-in
puts all of them on hpcdist. Of the tests that the JSON file RECORD does not list yet, every EVERY-th runs and is added.
"""

import faulthandler
import json
import os
import sys
import tempfile
import traceback
import unittest
import warnings
from datetime import timedelta
from importlib import import_module
from pathlib import Path

import torch
import torch.distributed as dist
from mpi4py import MPI

from hpcdist.mpi.world import sleeping_barrier

SECONDS = 120  # for one test; a longer one counts as a hang and ends the job
comm = MPI.COMM_WORLD.Dup()
backend, every, record = sys.argv[1], int(sys.argv[2]), Path(sys.argv[3])

os.environ["BACKEND"] = backend
common = import_module("torch.testing._internal.common_distributed")
for feature in ("ddp", "subgroup", "plugin"):
    common.DistTestCases.backend_feature[feature].add("hpcdist")
suite = import_module("torch.testing._internal.distributed.distributed_test")


class Case(import_module("torch.testing._internal.common_utils").TestCase, suite.DistributedTest._DistTestBase):
    rank, world_size, init_method = comm.rank, comm.size, "mpi://"


def outcome_of(name, folder):
    """Run one test in a new process group. Return "passed", a traceback, or None if the test does not apply."""
    os.environ["TEMP_DIR"], suite.Barrier.barrier_id = folder, 0
    for part in ("barrier", "test_dir"):
        Path(folder, part).mkdir(exist_ok=True)
    case = Case(name)
    case.file_name = f"{folder}/store"
    dist.init_process_group("hpcdist", timeout=timedelta(seconds=SECONDS // 2))
    torch.manual_seed(0)
    try:
        getattr(case, name)()
    except (unittest.SkipTest, SystemExit):  # the suite exits if it needs GPUs or more ranks
        return None
    except Exception:
        return traceback.format_exc(-2)
    finally:
        sleeping_barrier(comm)
        if dist.is_initialized():
            dist.destroy_process_group()
        dist.set_debug_level(dist.DebugLevel.OFF)
    return "passed"


warnings.simplefilter("ignore")
outcomes = comm.bcast(json.loads(record.read_text()) if record.exists() else {})
tests = {
    name: getattr(Case, name) for name in unittest.defaultTestLoader.getTestCaseNames(Case) if name not in outcomes
}
with tempfile.TemporaryDirectory() as temporary:
    for name in [name for name, test in tests.items() if not getattr(test, "__unittest_skip__", False)][::every]:
        faulthandler.dump_traceback_later(SECONDS, exit=True)
        everywhere = comm.allgather(outcome_of(name, comm.bcast(tempfile.mkdtemp(dir=temporary))))
        if any(everywhere):
            outcomes[name] = next((each for each in everywhere if each not in ("passed", None)), "passed")
if comm.rank == 0:
    record.write_text(json.dumps(outcomes, indent=1))
