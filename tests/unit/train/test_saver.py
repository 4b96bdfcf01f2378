"""Which of the trainer's saves wait for the previous one."""

from pathlib import Path
from types import SimpleNamespace

from mpi4py import MPI

from hpcdist.train.saving.saver import Saver
from hpcdist.train.settings.config import Config


def test_only_the_last_save_waits_for_the_previous_one():
    waits = []
    trainer = SimpleNamespace(
        config=Config(),
        frequency=Config().new_frequency(),
        completed_steps=0,
        samples_seen=0,
        comm=MPI.COMM_SELF,
    )
    contents = SimpleNamespace(shards=dict, metadata=dict, check_state=tuple)
    store = SimpleNamespace(
        directory=Path("no checkpoints"),
        save=lambda step, arrays, facts, wait: None,
        last=None,
        wait=lambda: waits.append(trainer.completed_steps),
    )
    saver = Saver(trainer, contents, store)
    for trainer.completed_steps, options in ((1, {}), (2, {}), (3, {"retries": True})):
        saver.save(**options)
    assert waits == [3]
