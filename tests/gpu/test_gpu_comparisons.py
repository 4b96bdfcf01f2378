"""What a study, a sweep and a call report about GPUs."""

import json

import gpus
import numpy as np
import pytest
from support.own_allreduce import OWN
from support.sweep_cases import options
from support.train_folders import cache

import hpcdist
from hpcdist.mpi import machine
from hpcdist.sweep.run import Sweep
from hpcdist.train import study_rounds
from hpcdist.train.output.study_results import StudyResults
from hpcdist.train.study import TrainingStudy
from hpcdist.util import notes
from hpcdist.util.stop_request import StopRequest

__all__ = ["cache"]  # fixtures

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.gpu_sample, pytest.mark.usefixtures("known_awareness")]


def test_a_study_names_its_path_and_any_shared_gpu(comm, shared, monkeypatch):
    monkeypatch.setattr(machine, "check_gpu_sharing", lambda *_: ["ranks 0, 1 share GPU 0"])
    monkeypatch.setattr(StudyResults, "draw", lambda _: None)
    monkeypatch.setattr(study_rounds, "MOST_STEPS", 1)
    monkeypatch.setattr(study_rounds, "EXTRA_ROUNDS", 0)
    settings = {"data": "teacher", "model": "softmax", "batch": 4, "algorithm": "ring", "device": "cuda"}
    code, text = TrainingStudy(comm, settings, shared, (), [2], 3).run(StopRequest())
    raw = json.loads((shared / "training.json").read_text())
    assert (code, "note: ranks 0, 1 share GPU 0" in text, raw["notes"][0]) == (0, True, "ranks 0, 1 share GPU 0")
    assert raw["points"][1]["path"] in ("peer", "aware", "staged")
    assert all(turn["untimed"] for point in raw["points"] for turn in point["turns"])


@pytest.mark.parametrize("library", ["mpi", "nccl"])
def test_an_average_says_that_it_does_not_run_the_library(comm, caplog, monkeypatch, library):
    notes.forget()
    for count in (13, 13, 5003):
        hpcdist.allreduce(comm, gpus.put(np.ones(count, np.float32)), op="avg", algorithm=library)
    assert sum(f'algorithm="{library}" is not used' in message for message in caplog.messages) == (comm.rank == 0)


@pytest.mark.parametrize(("function", "is_wrong"), [("through_host", False), ("truncates_on_the_host", True)])
def test_a_function_is_checked_on_fractions_in_device_memory(comm, capsys, function, is_wrong):
    sweep = Sweep(comm, options(algorithms=(OWN + function,), sizes=(1024,), device="cuda", library=False), gpus.GPU)
    assert sweep.run() == is_wrong
    assert ("is wrong for fractions" in capsys.readouterr().err) == (is_wrong and comm.rank == 0)
