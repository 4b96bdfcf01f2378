"""`hpcdist.Run` in loops without PyTorch."""

import errno
import signal
from collections import deque, namedtuple
from itertools import pairwise
from types import SimpleNamespace

import ml_dtypes
import numpy as np
import pytest
from mpi4py import MPI
from support.run_cases import assert_exact, finished, regression, stopped
from support.train_folders import shared

import hpcdist
from hpcdist import ArgumentError, Run
from hpcdist.checkpoint import Store, committed, inspect, read, saving
from hpcdist.sgd.loop import driver

__all__ = ["shared"]

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
Moments = namedtuple("Moments", "first second")


def steps_in(folder):
    return COMM.bcast([inspect(path).step for path in committed(folder)])


def warned(caplog, text):
    return COMM.bcast(text in caplog.text)


@pytest.mark.parametrize("settings", [{"algorithm": "ring"}, {"shard": True}], ids=str)
@pytest.mark.extra_ranks(1)
def test_a_loop_with_hpcdists_optimizer_resumes_exactly(shared, settings, caplog):
    assert_exact(regression(COMM, **settings), shared, COMM)
    assert not warned(caplog, "warning")


def test_a_functional_loop_whose_entries_start_as_one_array_resumes_exactly(shared):
    def train(folder, tick):
        np.random.seed(COMM.rank)  # noqa: NPY002
        zeros = np.zeros(20_000)
        weights = {"w": zeros}
        state = {"weights": weights, "average": weights, "moments": Moments(zeros, zeros), "grown": np.zeros(0)}
        columns = np.zeros((3, 2)).T
        run = Run(
            folder,
            state=state,
            columns=columns,
            save_every=2,
            values={"recent": deque(maxlen=2)},
            may_differ=["state", "columns"],
        )
        recent = run.values.recent
        for _ in run.epochs(3):
            run.values.before = state["weights"]["w"]
            for _, rows in run.enumerate(np.split(np.random.permutation(10), 5)):  # noqa: NPY002
                gradient = rows[0] + np.random.rand(20_000) + run.values.before  # noqa: NPY002
                state["moments"] = Moments(state["moments"].first + gradient, state["moments"].second + 1)
                state["weights"] = {"w": state["weights"]["w"] - state["moments"].first / state["moments"].second}
                state["average"] = {"w": (state["average"]["w"] + state["weights"]["w"]) / 2}
                state["grown"] = np.append(state["grown"], rows)
                columns[0] += gradient[:3]
                recent.append(np.float32(gradient[0]) + sum(recent))
                tick(run)
        return state["average"]["w"].tobytes(), state["grown"].tolist(), columns.tolist(), repr(recent)

    assert_exact(train, shared, COMM)


def test_a_meter_and_bfloat16_weights_are_restored_in_place(shared):
    def train(folder, tick):
        weights = np.ones(3, ml_dtypes.bfloat16)
        run = Run(folder, weights=weights)
        for _ in run.epochs(2):
            meter = SimpleNamespace(total=0)
            run.values.meter = vars(meter)
            for i, batch in run.enumerate(range(4), 1):
                assert i == batch + 1
                weights += i
                meter.total += weights[0]
                tick(run)
        return weights.tobytes(), repr(meter)

    assert_exact(train, shared, COMM)


@pytest.mark.soak
def test_a_jax_loop_gets_its_arrays_and_keys_back(shared):
    jax = pytest.importorskip("jax")

    def train(folder, tick):
        state = {"w": jax.numpy.ones(3, "bfloat16"), "key": jax.random.key(COMM.rank)}
        run = Run(folder, state=state, may_differ=["state"])
        for _, indices in run.enumerate(hpcdist.DistributedSampler(COMM, 24, 6, epochs=2)):
            state["key"], key = jax.random.split(state["key"])
            state["w"] = state["w"].at[indices[0] % 3].add(jax.random.normal(key, (), "bfloat16"))
            tick(run)
        return repr(state)

    assert_exact(train, shared, COMM)


def counting(folder, tick, loader=range(5), epochs=2, comm=COMM, **settings):
    run = Run(folder, comm=comm, **settings)
    run.values.seen = []
    for _ in run.epochs(epochs) if epochs else [0]:
        for _, batch in run.enumerate(loader):
            run.values.seen += np.hstack(comm.allgather(batch)).tolist()
            tick(run)
    return run.values.seen


@pytest.mark.parametrize(("every", "steps"), [(4, [4, 8, 12, 15]), (None, [10, 15])])
def test_saves_follow_the_interval_and_the_end(shared, every, steps):
    finished(counting, shared, epochs=3, save_every=every, keep=9)
    assert steps_in(shared) == steps


@pytest.mark.parametrize(("first", "longer"), [({}, {"epochs": 3}), ({"epochs": 0}, {"epochs": 0, "loader": range(8)})])
def test_a_completed_run_is_skipped_or_extended(shared, first, longer, caplog):
    seen = finished(counting, shared / "a", **first)
    assert counting(shared / "a", pytest.fail, **first) == seen
    assert warned(caplog, "to start anew, use another folder")
    assert finished(counting, shared / "a", **longer) == finished(counting, shared / "b", **longer)


def test_a_run_that_finishes_early_stays_finished_and_returns_the_signals(shared):
    handler = signal.getsignal(signal.SIGTERM)
    run = Run(shared)
    for _ in run.epochs(5):
        next(run.enumerate(range(3)))
        break
    assert signal.getsignal(signal.SIGTERM) == handler
    run.finish()
    assert steps_in(shared) == [1]
    assert [*Run(shared).epochs(5)] == []


def test_a_loop_over_epochs_alone_resumes(shared):
    def train(folder, tick):
        run = Run(folder, values={"seen": []})
        for epoch in run.epochs(9):
            run.values.seen.append(epoch)
            tick(run)
        return run.values.seen

    assert_exact(train, shared, COMM)


@pytest.mark.ranks(3)
@pytest.mark.parametrize("epochs", [0, 2])
def test_hpcdists_sampler_continues_on_another_number_of_ranks(shared, epochs):
    def options(comm):
        return {"loader": hpcdist.DistributedSampler(comm, 23, 5, epochs=2), "epochs": epochs}

    expected = finished(counting, shared / "a", **options(COMM))
    stopped(counting, shared / "b", 7, COMM, **options(COMM))
    if COMM.rank == 0:
        assert finished(counting, shared / "b", comm=MPI.COMM_SELF, **options(MPI.COMM_SELF)) == expected


@pytest.mark.ranks(3)
def test_another_loader_repeats_the_epoch_on_another_number_of_ranks(shared, caplog):
    stopped(counting, shared, 7, COMM)
    if COMM.rank == 0:
        assert finished(counting, shared, comm=MPI.COMM_SELF)[21:] == [0, 1, 2, 3, 4]
        assert "repeating epoch 1 from its start" in caplog.text


def test_other_data_after_a_resume_is_refused(shared):
    stopped(counting, shared, 5, COMM)
    loader = range(1, 6) if COMM.rank == COMM.size - 1 else range(5)
    with pytest.raises(ArgumentError, match="the first batch differs"):
        finished(counting, shared, loader=loader)
    assert steps_in(shared) == [5]
    finished(counting, shared, loader=loader, harmless=["data"])
    assert steps_in(shared) == [5, 10]


@pytest.mark.parametrize("is_entry", [False, True])
def test_a_part_whose_variable_gets_new_arrays_is_refused_but_a_constant_one_is_not(shared, caplog, is_entry):
    finished(counting, shared / "constant", weights={"w": np.zeros(3)})
    assert not warned(caplog, "warning")

    def train():
        w = np.zeros(3)
        for _ in Run(shared / "assigned", weights={"w": w} if is_entry else w).enumerate(range(3)):
            w = w + 1

    with pytest.raises(ArgumentError, match="the loop assigns new objects to w"):
        train()


def test_an_entry_that_cannot_be_filled_is_refused_if_the_loop_holds_it(shared):
    def train(folder, tick, dtype):
        w = np.zeros(3, dtype)
        run = Run(folder, state={"w": w})
        for _ in run.enumerate(range(4)):
            w += 1
            tick(run)

    stopped(train, shared, 2, COMM, dtype="f4")
    with pytest.raises(ArgumentError, match="w cannot hold the stored state/w"):
        finished(train, shared, dtype="f8")


@pytest.mark.parametrize("way", ["prefetches", "accumulates", "skips"])
def test_only_a_prefetcher_stops_the_resume_of_hpcdists_optimizer(shared, way):
    def train(folder, tick):
        weights = {"w": np.zeros(1)}
        optimizer = hpcdist.DistributedOptimizer(MPI.COMM_WORLD, weights, "sgd", 0.1)
        run = Run(folder, optimizer=optimizer)

        def work(i, applies):
            if applies:
                optimizer.step({"w": np.full(1, float(i))})
            tick(run)

        if way == "skips":
            for i, _ in run.enumerate([0] * 12):
                work(i, i > 0)
        else:
            pairs = run.enumerate([0] * 12)
            for i, _ in (first for first, _ in pairwise(pairs)) if way == "prefetches" else pairs:
                work(i, way == "prefetches" or i % 2)
        optimizer.close()
        return weights["w"].tolist()

    if way != "prefetches":
        assert_exact(train, shared, MPI.COMM_WORLD, steps=[8])
        return
    stopped(train, shared, 8, MPI.COMM_WORLD)
    with pytest.raises(ArgumentError, match="If a prefetcher reads ahead"):
        finished(train, shared)


def test_a_part_that_a_launch_leaves_out_is_carried_along(shared):
    finished(counting, shared, extra={"w": np.arange(3.0), "count": 7, "activation": np.tanh})
    finished(counting, shared, epochs=3)
    extra = {"w": np.zeros(3), "count": 0, "activation": np.tanh}
    assert len(finished(counting, shared, epochs=4, extra=extra)) == 20 * COMM.size
    assert (extra["w"].tolist(), extra["count"]) == ([0, 1, 2], 7)


def test_another_function_in_a_part_is_refused(shared):
    stopped(counting, shared, 2, COMM, settings={"activation": np.tanh})
    with pytest.raises(ArgumentError, match="settings/activation was the function tanh"):
        finished(counting, shared, settings={"activation": np.sin})


@pytest.mark.mpi(min_size=2)
def test_fewer_ranks_do_not_continue_with_the_part_of_rank_0(shared):
    stopped(counting, shared, 2, COMM, own=np.full(2, COMM.rank))
    if COMM.rank == 0:
        with pytest.raises(ArgumentError, match="the part own differed between the ranks"):
            finished(counting, shared, comm=MPI.COMM_SELF, own=np.full(2, 0))


def test_a_base_rate_that_is_read_below_the_constructor_is_the_scripts(shared):
    def train(folder, tick):
        weights = [np.zeros(2)]
        with hpcdist.DistributedOptimizer(COMM, weights, "sgd", 0.1) as optimizer:
            run = Run(folder, optimizer=optimizer)
            base = optimizer.learning_rate
            for _ in run.enumerate(range(9)):
                optimizer.step([np.ones(2)])
                optimizer.learning_rate = base * 0.9**run.step
                tick(run)
        return weights[0].tolist()

    assert_exact(train, shared, COMM)


@pytest.mark.parametrize("step", [0, 3])
def test_an_exit_with_unsaved_steps_fails(shared, monkeypatch, step):
    handlers, messages = [], []
    monkeypatch.setattr(driver.atexit, "register", handlers.append)
    monkeypatch.setattr(driver, "fail_at_exit", messages.append)
    run = Run(shared)
    for _ in run.epochs(9):
        if run.step == step:
            break
        list(run.enumerate(range(3)))
    handlers[-1]()
    run.finish()
    assert ["add the line `run.finish()`" in text for text in messages] == [True] * bool(step)


def test_a_diverged_part_keeps_the_finite_checkpoints(shared):
    state = {"w": np.zeros(3), "mask": np.full(3, -np.inf)}

    def tick(run):
        run.values.score = np.full(2, np.nan)
        state["w"] += np.inf if run.step == 4 and COMM.rank == COMM.size - 1 else 1

    with pytest.raises(hpcdist.DivergedError, match="state/w is not finite"):
        counting(shared, tick, state=state, save_every=1, keep=1)
    assert read(inspect(shared / "step-00000003"))["state/w"].tolist() == [3, 3, 3]


def test_a_failed_write_is_raised_on_all_ranks(shared, monkeypatch):
    def fail(*arguments):
        raise OSError(errno.EFBIG, "too large")

    monkeypatch.setattr(saving, "write_part", fail)
    with pytest.raises(hpcdist.StorageError):
        finished(counting, shared, save_every=1)


@pytest.mark.ranks(3)
def test_unequal_numbers_of_batches_are_refused(shared):
    with pytest.raises(ArgumentError, match="after step 2, only 2 of 3 ranks continue"):
        finished(counting, shared, loader=range(2 + COMM.rank))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"save_evry": 5}, "save_evry is a int, .* settings are save_every"),
        ({"save_every": 0.5}, "save_every must be an integer of at least 1"),
        ({"state": {"f": object()}}, "state/f cannot be saved"),
        ({"other": {}}, "has no part other, only state, values"),
        ({"state": np.zeros(4)}, "the part state does not fit"),
    ],
)
def test_invalid_arguments_are_refused_at_the_start(shared, arguments, message):
    handler = signal.getsignal(signal.SIGTERM)
    finished(counting, shared, state=np.zeros(3))
    with pytest.raises(ArgumentError, match=message):
        Run(shared, **arguments)
    assert steps_in(shared) == [10]
    assert signal.getsignal(signal.SIGTERM) == handler


def test_a_second_loop_and_a_foreign_folder_are_refused(shared):
    run = Run(shared / "run")
    for _ in run.epochs(1):
        list(run.enumerate(range(2)))
        with pytest.raises(ArgumentError, match="once in each epoch"):
            run.enumerate(range(2))
    with pytest.raises(ArgumentError, match="a Run has one loop"):
        run.epochs(2)
    with Store(COMM, shared / "store") as store:
        store.save(1, {"w": np.zeros(2)})
    with pytest.raises(ArgumentError, match=r"not saved by hpcdist\.Run"):
        Run(shared / "store")


def test_torchrun_is_refused_with_the_command_to_use(shared, monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "none")
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(hpcdist.LaunchError, match="hpcdist run -n 2 -- python"):
        Run(shared)


def test_an_evaluation_through_enumerate_is_refused_before_it_takes_the_run_over(shared):
    stopped(counting, shared, 3, COMM)
    owner = (shared / "OWNER").read_text()
    run = Run(shared)
    with pytest.raises(ArgumentError, match="iterate over the loader directly"):
        run.enumerate(range(2))
    run.finish()
    assert (shared / "OWNER").read_text() == owner
