"""Which variables `hpcdist.Run` names as unsaved, and how it numbers epochs."""

import pickle
import re
import time
import weakref
from collections import deque
from types import SimpleNamespace

import numpy as np
import pytest
from mpi4py import MPI
from support.run_cases import assert_exact, finished, stopped
from support.train_folders import shared

import hpcdist
from hpcdist import Run

__all__ = ["shared"]

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD


def named(caplog, problem):
    lines = re.findall(rf"{problem}: (.*?)\. [A-Z]", COMM.bcast(caplog.text))
    return sorted(name for line in lines for name in line.split(", "))


class Meter:
    def __init__(self):
        self.total = 0
        self.title = "loss"


def careless(folder, tick, harmless=()):
    rate, best, constant = 1.0, None, 7
    hidden, order, recent, meter = np.zeros(3), np.arange(9), deque(maxlen=2), Meter()
    options = SimpleNamespace(warm=True)
    rng = np.random.default_rng(0)
    on_last_rank = 0
    run = Run(folder, save_every=1, harmless=harmless)
    for _ in run.epochs(2):
        of_epoch = 0
        for i, _ in run.enumerate(range(3)):
            temporary = i + constant
            rate *= 0.9
            best = np.full(2, temporary) if best is None else best
            hidden = hidden + 1
            rng.shuffle(order)
            recent.append(i)
            meter.total += 1
            options.warm = False
            of_epoch += 2
            on_last_rank += COMM.rank == COMM.size - 1
            tick(run)


def test_each_changed_variable_is_named_once_for_a_run(shared, caplog):
    expected = ["best", "hidden", "meter.total", "of_epoch", "on_last_rank", "options.warm", "order", "rate", "recent"]
    expected.append("rng")
    stopped(careless, shared, 2, COMM)
    assert named(caplog, "a resume resets them") == expected
    caplog.clear()
    finished(careless, shared)
    assert not named(caplog, "a resume resets them")


def test_a_named_variable_does_not_hide_one_of_a_later_epoch(shared, caplog):
    def train(run, change):
        hidden = 0.0
        for _ in run.enumerate(range(3)):
            hidden += change

    run, best = Run(shared, save_every=1), 0.0
    for epoch in run.epochs(4):
        train(run, 0.5 if epoch == 3 else 0.0)
        best -= 0.25
    assert named(caplog, "a resume resets them") == ["best", "hidden"]


def test_parts_values_targets_and_clocks_are_not_named(shared, caplog):
    weights, rng, meter = np.zeros(4), np.random.default_rng(0), Meter()
    view = weights[:2]
    epoch = i = x = -1
    wall, counter, nanoseconds = time.time(), time.perf_counter(), time.monotonic_ns()
    run = Run(shared, save_every=1, weights=weights, rng=rng, meter=vars(meter), values={"history": []})
    history = run.values.history
    for epoch in run.epochs(2):
        for i, (x, _) in run.enumerate([(1, 2), (3, 4)]):
            view += rng.random() + x
            meter.total += i
            history.append(epoch)
            wall, counter, nanoseconds = time.time(), time.perf_counter(), time.monotonic_ns()
    assert min(wall, counter, nanoseconds) > 0
    assert "warning" not in COMM.bcast(caplog.text)


@pytest.mark.parametrize("unit", [1e-9, 1, 1e9])
def test_a_number_that_only_resembles_a_reading_of_a_clock_is_not_reset(shared, unit):
    def train(folder, tick):
        w = np.zeros(1)
        rate = 0.01
        run = Run(folder, w=w)
        for _ in run.enumerate(range(4)):
            w += rate
            rate = unit * COMM.bcast(time.monotonic())
            tick(run)

    stopped(train, shared, 2, COMM)
    with pytest.raises(hpcdist.ArgumentError, match="rate would be reset"):
        finished(train, shared)


def test_clocks_in_copies_keys_and_attributes_are_not_named(shared, caplog):
    class Timer:
        def restart(self):
            self.began = time.process_time()

    timer = Timer()
    timer.restart()
    previous, marks = time.perf_counter(), {"step": time.monotonic()}
    run = Run(shared, save_every=1, w=np.zeros(1))
    for _ in run.enumerate(range(3)):
        latest = time.perf_counter()
        assert latest >= previous
        previous = latest
        marks["step"] = time.monotonic()
        timer.restart()
    assert "warning" not in COMM.bcast(caplog.text)


def test_the_target_of_a_loop_around_the_run_is_watched(shared):
    def sweep(folder, tick):
        for rate in (0.5,):
            w = np.zeros(1)
            run = Run(folder, w=w)
            for _ in run.epochs(3):
                for _ in run.enumerate(range(2)):
                    w += rate
                    tick(run)
                rate *= 0.5

    stopped(sweep, shared, 3, COMM)
    with pytest.raises(hpcdist.ArgumentError, match="rate would be reset"):
        finished(sweep, shared)


def test_variables_that_are_listed_as_harmless_are_not_named(shared, caplog):
    names = "best hidden meter of_epoch on_last_rank options.warm order rate recent rng"
    finished(careless, shared, harmless=names.split())
    assert not COMM.bcast(caplog.text)


def test_copies_of_the_position_aliases_and_what_a_state_dict_returns_are_not_named(shared, caplog):
    theta, outer, unsaved = np.zeros(3), np.zeros(2), np.zeros(2)
    alias, state, best = unsaved, SimpleNamespace(step=0, epoch=0), 0.0
    part = SimpleNamespace(state_dict=lambda: {"outer": outer, "best": best}, load_state_dict=None)
    with hpcdist.DistributedOptimizer(COMM, [theta], "sgd", 1.0) as optimizer:
        run = Run(shared, save_every=2, optimizer=optimizer, part=part)
        for epoch in run.epochs(3):
            for _ in run.enumerate(range(5)):
                optimizer.step([np.ones(3)])
                state.step, state.epoch = run.step, epoch
                outer, best = outer + 1, best - 0.5
                alias += 1
    assert named(caplog, "a resume resets them") == ["unsaved"]


def test_the_check_keeps_no_variable_alive(shared):
    large = np.zeros(10)
    for _ in Run(shared, save_every=1).enumerate(range(3)):
        earlier = weakref.ref(large)
        large = large + 1
        assert earlier() is None


def test_the_checks_of_an_inner_loop_keep_no_variable_alive(shared):
    w, large = np.zeros(2), np.zeros(10)
    run = Run(shared, save_every=1, w=w)
    for _ in run.epochs(2):
        anchor = w.copy()
        for k, _ in enumerate(run.enumerate(range(3))):
            w += anchor + k
            earlier = weakref.ref(large)
            large = large + 1
            assert earlier() is None


@pytest.mark.parametrize(("first", "end"), [(0, 3), (1, 4), (5, 8)])
def test_epochs_are_those_of_range(shared, first, end):
    def train(folder, tick):
        run = Run(folder, values={"seen": []})
        for epoch in run.epochs(first, end):
            for _, x in run.enumerate(range(3)):
                run.values.seen.append((epoch, x, np.random.rand()))  # noqa: NPY002
                tick(run)
        return [epoch for epoch, x, _ in run.values.seen if x == 0]

    assert_exact(train, shared, COMM)
    assert finished(train, shared / "disturbed") == [*range(first, end)]


def test_epochs_from_1_cover_those_of_the_sampler(shared):
    def batches(folder, *arguments, **named):
        sampler = hpcdist.DistributedSampler(COMM, 4 * COMM.size, 2 * COMM.size, epochs=2)
        run = Run(folder)
        return [indices.tolist() for _ in run.epochs(*arguments, **named) for _, indices in run.enumerate(sampler)]

    assert batches(shared / "from 1", 1, 3) == batches(shared / "from 0", count=2)


@pytest.mark.parametrize("first", [1, 2, 3])
def test_the_checkpoint_overrides_the_first_epoch_of_a_scripts_own_resume(shared, caplog, first):
    def train(folder, tick, first=0):
        sampler = hpcdist.DistributedSampler(COMM, 4 * COMM.size, COMM.size, epochs=3)
        run = Run(folder, values={"seen": []})
        for _ in run.epochs(first, 3):
            for _, indices in run.enumerate(sampler):
                run.values.seen.append(indices.tolist())
                tick(run)
        return run.values.seen

    stopped(train, shared / "stopped", 2, COMM)
    assert finished(train, shared / "stopped", first=first) == finished(train, shared / "whole")
    assert f"first epoch is {first}" in COMM.bcast(caplog.text)


@pytest.mark.parametrize("stops_early", [False, True])
def test_a_second_stage_trains_the_epochs_that_it_asks_for(shared, stops_early):
    def stage(folder, tick, first, end):
        run = Run(folder, values={"epochs": []})
        for epoch in run.epochs(first, end):
            for _ in run.enumerate(range(2)):
                tick(run)
            run.values.epochs.append(epoch)
            if epoch == 2:
                break
        run.finish()
        return run.values.epochs

    finished(stage, shared, first=0, end=10 if stops_early else 3)
    stopped(stage, shared, 7, COMM, first=10, end=12)
    assert finished(stage, shared, first=10, end=12) == [0, 1, 2, 10, 11]


@pytest.mark.parametrize("has_epochs", [False, True])
@pytest.mark.parametrize("seed", [0, None])
def test_a_resume_refuses_the_arrays_of_an_unseeded_split(shared, caplog, seed, has_epochs):
    def train(folder, tick, **options):
        rng = np.random.default_rng(seed if COMM.rank == COMM.size - 1 else 0)
        order, listed, shown = rng.permutation(200), rng.permutation(200).tolist(), rng.normal(size=(40, 3))
        first = order[:100]
        weights, scratch = np.zeros(3), np.random.default_rng().random(3)
        run = Run(folder, weights=weights, may_differ=["weights"], **options)
        for _ in run.epochs(1) if has_epochs else [0]:
            for i, _ in run.enumerate(range(4)):
                scratch[:] = first[i] * listed[i]
                weights += scratch
                print(shown[i])
                tick(run)

    stopped(train, shared, 2, COMM)
    if seed is None:
        with pytest.raises(hpcdist.ArgumentError, match=r'(?s)without a seed.*harmless=\["listed", "order"\]'):
            finished(train, shared)
    finished(train, shared, harmless=["listed", "order"])
    assert named(caplog, "without a seed") == (["shown"] if seed is None else [])


@pytest.mark.parametrize("received", [COMM.bcast, lambda array: pickle.loads(pickle.dumps(array, 4))])
def test_a_resume_checks_the_arrays_that_were_unpickled(shared, received):
    def train(folder, tick):
        order = received(np.random.default_rng().permutation(200))
        weights = np.zeros(3)
        run = Run(folder, weights=weights, may_differ=["weights"])
        for i, _ in run.enumerate(range(4)):
            weights += order[i]
            tick(run)

    stopped(train, shared, 2, COMM)
    with pytest.raises(hpcdist.ArgumentError, match="without a seed: order"):
        finished(train, shared)


def test_a_run_that_has_no_digest_of_its_unpickled_arrays_resumes(shared, monkeypatch):
    def train(folder, tick):
        tables = {"own": np.arange(200), "received": COMM.bcast(np.arange(200))}
        weights = np.zeros(3)
        run = Run(folder, weights=weights)
        for i, rows in run.enumerate(np.split(tables["received"], 4)):
            weights += tables["own"][i] + rows[0]
            tick(run)
        return weights

    with monkeypatch.context() as as_in_0_11:
        as_in_0_11.setattr("hpcdist.sgd.loop.objects.sample_of_unpickled", lambda _: None)
        stopped(train, shared, 2, COMM)
    assert (finished(train, shared) == 306).all()


def test_a_signal_in_the_last_step_of_a_stage_stops_the_next(shared):
    taken = []

    def stages(folder, tick):
        for name, steps in (("first", 4), ("second", 3)):
            run = Run(folder / name)
            for _ in run.enumerate(range(steps)):
                taken.append(run.step)
                tick(run)

    stopped(stages, shared, 4, COMM)
    assert taken == [1, 2, 3, 4, 1]
    finished(stages, shared)
    assert taken == [1, 2, 3, 4, 1, 2, 3]


@pytest.mark.parametrize("saved", ["the optimizer", "its state dict", "it and the arrays, before they change"])
@pytest.mark.parametrize("container", [lambda params: params, dict, lambda params: [*params.values()]])
def test_arrays_that_a_saved_optimizer_holds_are_saved(shared, caplog, saved, container):
    params = {"w": np.zeros(3)}
    given = container(params)
    is_resting = saved.endswith("before they change")
    with hpcdist.DistributedOptimizer(COMM, given, "sgd", 0.0 if is_resting else 0.1) as optimizer:
        part = optimizer.state_dict() if saved == "its state dict" else optimizer
        run = Run(shared, save_every=1, optimizer=part, params=given if is_resting else None)
        for _ in run.enumerate(range(3)):
            optimizer.step({"w": np.ones(3)} if isinstance(given, dict) else [np.ones(3)])
    assert "not saved" not in caplog.text


def test_arrays_that_a_part_saves_through_a_closure_draw_no_warning_at_a_resume(shared, caplog):
    def launch(epochs):
        params = {"w": np.ones(3)}
        with hpcdist.DistributedOptimizer(COMM, params, "adam", 0.1) as optimizer:

            class Trainer:
                def state_dict(self):
                    return {"optimizer": optimizer.state_dict()}

                def load_state_dict(self, state):
                    optimizer.load_state_dict(state["optimizer"])

            run = Run(shared, trainer=Trainer())
            for _ in run.epochs(epochs):
                for _ in run.enumerate(range(2)):
                    optimizer.step({"w": np.ones(3)})
        return run.step

    assert [launch(1), launch(2)] == [2, 4]
    assert "warning" not in caplog.text
