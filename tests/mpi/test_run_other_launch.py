"""A launch that differs from the stored run: another number of ranks, fewer epochs, or another rate."""

from contextlib import ExitStack, nullcontext

import numpy as np
import pytest
from mpi4py import MPI
from support.run_cases import assert_exact, finished, stopped
from support.train_folders import shared

import hpcdist
from hpcdist import ArgumentError, Run
from hpcdist.sgd.loop import driver

__all__ = ["shared"]

pytestmark = pytest.mark.mpi(min_size=2)

COMM = MPI.COMM_WORLD


def on_fewer(function):
    """Call `function` with a communicator that lacks the last rank."""
    comm = COMM.Split(MPI.UNDEFINED if COMM.rank == COMM.size - 1 else 0)
    if comm:
        function(comm)
        comm.Free()
    COMM.Barrier()


def summing(folder, tick, comm, decides, **options):
    w = np.zeros(1)
    run = Run(folder, comm=comm, w=w, values={"history": [], "count": 0}, **options)
    sampler = hpcdist.DistributedSampler(comm, 100, batch=10, epochs=2)
    for _ in run.epochs(2):
        run.values.total = 0.0
        for _, indices in run.enumerate(sampler):
            run.values.total += float(indices.sum())
            run.values.count += 1
            w += run.values.count
            tick(run)
        run.values.history.append(run.values.total)
        decides(comm, run, w)
    return w.item()


def only_logs(comm, run, w):
    print(comm.allreduce(run.values.total), run.values.history)


def test_another_number_of_ranks_may_continue_sums_that_are_only_logged(shared):
    stopped(lambda folder, tick: summing(folder, tick, COMM, only_logs), shared, 8, COMM)

    def resume(comm):
        assert finished(summing, shared, comm=comm, decides=only_logs) == 210

    on_fewer(resume)


def test_another_number_of_ranks_is_refused_if_a_ranks_own_sum_reaches_the_model(shared):
    def train(folder, tick, comm=COMM, **options):
        w = np.zeros(1)
        run = Run(folder, comm=comm, w=w, **options)
        for _ in run.epochs(1):
            run.values.total = 0.0
            for _, indices in run.enumerate(hpcdist.DistributedSampler(comm, 100, batch=10)):
                run.values.total += float(indices.sum())
                tick(run)
            w += comm.allreduce(run.values.total)
        return w.item()

    def resume(comm):
        expected = rf"(?s)run.values\['total'\] differed .* resume on {COMM.size} ranks.*harmless=\[\"total\"\]"
        with pytest.raises(ArgumentError, match=expected):
            finished(train, shared, comm=comm)

    stopped(train, shared, 8, COMM)
    on_fewer(resume)
    assert finished(train, shared) == 4950


def test_another_number_of_ranks_is_refused_if_a_ranks_own_variable_reaches_the_model(shared):
    def train(folder, tick, comm=COMM):
        w = np.zeros(1)
        run = Run(folder, comm=comm, w=w)
        seen = run.restored("seen", 0)
        for _ in run.epochs(1):
            for _ in run.enumerate(range(4)):
                seen += comm.rank
                w += comm.allreduce(seen)
                tick(run)

    def resume(comm):
        with pytest.raises(ArgumentError, match="seen differed between the ranks"):
            finished(train, shared, comm=comm)

    stopped(train, shared, 2, COMM)
    on_fewer(resume)


@pytest.mark.parametrize("seed", [0, None])
def test_another_number_of_ranks_checks_the_split_but_not_what_depends_on_the_ranks(shared, seed):
    def train(folder, tick, comm=COMM):
        order = comm.bcast(np.random.default_rng(seed).permutation(200))
        bounds = np.linspace(0, 100, comm.size + 1)
        mean = comm.allreduce(np.linspace(0, 1, 60)[comm.rank :: comm.size].sum(keepdims=True)) + 1e-15 * comm.size
        own = np.random.default_rng([comm.rank, comm.size]).random(50) + (np.arange(50) < comm.rank)
        w = np.zeros(1)
        run = Run(folder, comm=comm, w=w)
        for _ in run.epochs(1):
            for i, _ in run.enumerate(range(4)):
                w += order[i] + bounds[1] + mean + comm.allreduce(own[i])
                tick(run)
        return run.step

    def resume(comm):
        if seed is None:
            with pytest.raises(ArgumentError, match=r'(?s)without a seed.*harmless=\["order"\]'):
                finished(train, shared, comm=comm)
        else:
            assert finished(train, shared, comm=comm) >= 4

    stopped(train, shared, 2, COMM)
    on_fewer(resume)


def test_another_number_of_ranks_checks_what_the_top_of_the_epoch_computes(shared):
    def train(folder, tick, comm=COMM):
        w = np.ones(1)
        run = Run(folder, comm=comm, w=w)
        for _ in run.epochs(1):
            teacher = w.copy()
            for _ in run.enumerate(hpcdist.DistributedSampler(comm, 40, batch=10)):
                w += teacher
                tick(run)

    def resume(comm):
        with pytest.raises(ArgumentError, match="has computed teacher again"):
            finished(train, shared, comm=comm)

    stopped(train, shared, 2, COMM)
    on_fewer(resume)


def descend(folder, tick, epochs=3, rate=0.5, batches=2, clip=0.0, codec="", comm=COMM, **options):
    weights = {"w": np.zeros(1, np.float32)}
    with hpcdist.DistributedOptimizer(comm, weights, "sgd", rate, clip=clip, codec=codec) as optimizer:
        run = Run(folder, comm=comm, optimizer=optimizer, **options)
        for _ in [0] if epochs is None else run.epochs(epochs):
            for _ in run.enumerate(range(batches)):
                optimizer.step({"w": -np.ones(1)})
                tick(run)
        return weights["w"].item()


@pytest.mark.parametrize(
    ("first", "other", "cause", "name"),
    [
        ({}, {"epochs": 2}, "ends before epoch 2", "length"),
        ({}, {"rate": 0.25}, r"learning_rate of optimizer to 0.25, but the run had 0.5", "schedule"),
        ({}, {"clip": 9.0}, "clip of optimizer", "schedule"),
        ({"codec": "float16"}, {"codec": "bfloat16"}, "codec", "schedule"),
        ({"epochs": None, "batches": 6}, {"batches": 4}, "has 4 batches, but the run had 6", "length"),
        ({"epochs": None, "batches": 6}, {"rate": 1}, "learning_rate", "schedule"),
    ],
)
def test_a_finished_run_is_not_the_result_of_another_request(shared, first, other, cause, name):
    assert finished(descend, shared, **first) == 3
    with pytest.raises(ArgumentError, match=rf'(?s){cause}.*harmless=\["{name}"\]'):
        finished(descend, shared, **first | other)
    assert finished(descend, shared, **first | other, harmless=[name]) == 3
    assert finished(descend, shared, **first) == 3


def test_on_fewer_ranks_a_finished_run_is_only_the_result_of_a_scaled_rate(shared):
    def launch(comm):
        growth = comm.size / COMM.size
        for rate in (0.5, 0.5 * growth, 0.5 * growth**0.5):
            assert finished(descend, shared, comm=comm, rate=rate) == pytest.approx(3)
        for other in ({"rate": 5e-05}, {"clip": 9.0}):
            with pytest.raises(ArgumentError, match="is not the result of this script"):
                finished(descend, shared, comm=comm, **other)

    finished(descend, shared)
    on_fewer(launch)


def test_a_stopped_run_is_not_the_result_of_fewer_epochs(shared):
    stopped(descend, shared, 5, COMM)
    with pytest.raises(ArgumentError, match="ends before epoch 2"):
        finished(descend, shared, epochs=2)


def test_a_finished_run_may_be_evaluated_without_epochs_or_extended_with_another_rate(shared):
    finished(descend, shared)
    assert finished(descend, shared, epochs=0, rate=1) == 3
    assert finished(descend, shared, epochs=4, rate=1) == 5
    assert finished(descend, shared, epochs=4, rate=1) == 5


def test_a_script_with_two_stages_in_one_folder_skips_both(shared):
    def stages():
        w = np.zeros(1)
        for first, end in ((0, 2), (2, 3)):
            run = Run(shared, w=w)
            for _ in run.epochs(first, end):
                for _ in run.enumerate(range(2)):
                    w += 1
        return w.item()

    assert stages() == stages() == 6


@pytest.mark.parametrize("is_variable", [False, True])
def test_a_best_score_that_only_rank_0_keeps_allows_another_number_of_ranks(shared, is_variable):
    def train(folder, tick, comm=COMM):
        w = np.zeros(1)
        run = Run(folder, comm=comm, w=w, values={"top": 0.0})
        best = run.restored("best", 0.0)
        for _ in run.epochs(3):
            for _ in run.enumerate(hpcdist.DistributedSampler(comm, 20, batch=10)):
                w += 1
                tick(run)
            if comm.rank == 0 and is_variable and w[0] > best:
                best = w[0]
                np.save(folder / "best", w)
            if comm.rank == 0 and not is_variable and w[0] > run.values.top:
                run.values.top = w[0]
                np.save(folder / "best", w)
        return w.item()

    def resume(comm):
        assert finished(train, shared, comm=comm) == 6

    stopped(train, shared, 3, COMM)
    stopped(train, shared, 5, COMM)
    on_fewer(resume)


@pytest.mark.parametrize("seed", [0, None])
def test_a_finished_run_is_not_scored_on_another_split(shared, seed):
    def train():
        order = COMM.bcast(np.random.default_rng(seed).permutation(200))
        seen = np.zeros(200)
        run = Run(shared, seen=seen)
        for i, _ in run.enumerate(range(4)):
            seen[order[i]] += 1
        return seen[order[4:]].sum()

    assert train() == 0
    with pytest.raises(ArgumentError, match="without a seed: order") if seed is None else nullcontext():
        assert train() == 0


def test_a_longer_loader_on_another_number_of_ranks_is_not_skipped(shared):
    def train(comm, batches):
        w = np.zeros(1)
        run = Run(shared, comm=comm, w=w)
        for _, x in run.enumerate([1.0] * batches):
            w += x
        return w.item()

    def resume(comm):
        assert train(comm, 5) == 5
        with pytest.raises(ArgumentError, match=f"can be extended only on {COMM.size} ranks"):
            train(comm, 50)

    train(COMM, 5)
    on_fewer(resume)


def test_gradients_that_each_step_writes_anew_do_not_stop_a_resume(shared):
    def train(folder, tick):
        w, flat, gradients = np.zeros(4), np.zeros(4), {}
        of_weights, of_bias = flat[:3], flat[3:]
        run = Run(folder, w=w)
        for _ in run.epochs(2):
            for i, _ in run.enumerate(range(4)):
                of_weights[:] = w[:3] + i
                of_bias[:] = 1
                gradients["w"] = w / 2
                w -= flat + sum(gradients.values())
                tick(run)
        return w.tolist()

    assert_exact(train, shared, COMM)


@pytest.mark.parametrize("name", ["flat", "sums"])
def test_gradients_that_a_step_writes_only_in_part_stop_a_resume(shared, name):
    def train(folder, tick):
        w, flat, sums = np.zeros(4), np.zeros(4), {}
        of_weights, of_bias = flat[:3], flat[3:]
        run = Run(folder, w=w, harmless={"flat", "of_weights", "of_bias", "sums"} - {name})
        for _ in run.epochs(2):
            for i, _ in run.enumerate(range(4)):
                of_weights[:] = w[:3] + i
                of_bias += 1
                sums["w"] = sums.get("w", 0) + 1
                w -= flat + sums["w"]
                tick(run)

    stopped(train, shared, 2, COMM)
    with pytest.raises(ArgumentError, match=f"{name} would be reset"):
        finished(train, shared)


def sampling(folder, tick, steps=0, epochs=3, comm=COMM, harmless=(), **order):
    """Return a number that depends on all samples and their order. An epoch has 4 steps."""
    sampler = hpcdist.DistributedSampler(comm, **{"samples": 40, "batch": 10} | order, epochs=epochs)
    run = Run(folder, comm=comm, harmless=harmless, values={"total": 0})
    for _ in run.epochs(epochs):
        for _, indices in run.enumerate(sampler):
            run.values.total += run.step * comm.allreduce(int(indices.sum()))
            tick(run)
            if run.step == steps:
                break
        if run.step == steps:
            break
    run.finish()
    return run.values.total


@pytest.mark.parametrize("order", [{"seed": 1}, {"samples": 50}])
def test_another_number_of_ranks_refuses_another_order(shared, order):
    expected = finished(sampling, shared / "whole")

    def resume(comm):
        with pytest.raises(ArgumentError, match="the sampler's order differs"):
            finished(sampling, shared / "run", comm=comm, **order)
        assert finished(sampling, shared / "run", comm=comm) == expected

    stopped(sampling, shared / "run", 6, COMM)
    on_fewer(resume)


@pytest.mark.parametrize("order", [{"seed": 1}, {"samples": 50}, {"batch": 20}])
def test_a_finished_run_is_not_the_result_of_another_sampler(shared, order):
    expected = finished(sampling, shared)
    with pytest.raises(ArgumentError, match="the run had 40 samples in batches of 10"):
        finished(sampling, shared, **order)
    assert finished(sampling, shared) == expected


@pytest.mark.parametrize(
    ("steps", "epochs", "cause"),
    [(11, 3, "has another limit"), (3, 3, "has another limit"), (6, 4, "past that limit"), (11, 4, "rest of that")],
)
def test_a_run_that_ended_at_a_limit_of_steps_is_not_the_result_of_another(shared, steps, epochs, cause):
    expected = finished(sampling, shared, steps=6)
    with pytest.raises(ArgumentError, match=rf'(?s)after step 6, and .*{cause}.*harmless=\["length"\]'):
        finished(sampling, shared, steps=steps, epochs=epochs)
    assert finished(sampling, shared, steps=6) == expected


def test_a_limit_at_the_end_of_an_epoch_may_be_raised(shared):
    finished(sampling, shared / "run", steps=8, epochs=2)
    assert finished(sampling, shared / "run", steps=11) == finished(sampling, shared / "whole", steps=11)


def test_each_stage_in_one_folder_may_have_a_limit_of_steps(shared):
    def stages():
        for first, end, steps in ((0, 2, 5), (2, 4, 9)):
            run = Run(shared)
            for _ in run.epochs(first, end):
                for _ in run.enumerate(range(3)):
                    if run.step == steps:
                        break
            run.finish()
        return run.step

    assert stages() == stages() == 9
    assert [*Run(shared).epochs(0)] == []


def count_to_six(run, error):
    for _ in run.epochs(2):
        for _ in run.enumerate(range(3)):
            run.values.count += 1
            if error and run.step == 4:
                raise error


def in_finally(run, error):
    try:
        count_to_six(run, error)
    finally:
        run.finish()


def in_exit_stack(run, error):
    with ExitStack() as stack:
        stack.callback(run.finish)
        count_to_six(run, error)


def before_raise(run, error):
    try:
        count_to_six(run, error)
    except BaseException:
        run.finish()
        raise


@pytest.mark.parametrize("error", [OSError(), SystemExit(3)])
@pytest.mark.parametrize("train", [in_finally, in_exit_stack, before_raise])
def test_a_finish_while_an_error_passes_leaves_the_run_unfinished(shared, monkeypatch, train, error):
    monkeypatch.setattr(driver.atexit, "register", lambda function: None)
    with pytest.raises(type(error)):
        train(Run(shared, save_every=2, values={"count": 0}), error)
    run = Run(shared, values={"count": 0})
    assert run.step == 2
    train(run, None)
    assert run.values.count == 6


def test_a_handled_exception_or_a_clean_exit_may_end_the_run(shared):
    run = Run(shared / "handled", values={"count": 0})
    try:
        count_to_six(run, StopIteration())
    except StopIteration:
        run.finish()
    with pytest.raises(SystemExit):
        in_finally(Run(shared / "exit", values={"count": 0}), SystemExit(0))
    for folder in ("handled", "exit"):
        run = Run(shared / folder, values={"count": 0})
        count_to_six(run, None)
        assert run.values.count == 4


def test_a_run_that_only_loads_needs_a_checkpoint(shared):
    with pytest.raises(ArgumentError, match=r'(?s)has no checkpoint.*harmless=\["checkpoint"\]'):
        Run(shared, w=np.zeros(2)).finish()
    Run(shared, w=np.zeros(2), harmless=["checkpoint"]).finish()


@pytest.mark.parametrize("has_loop", [True, False])
def test_a_finished_ensemble_does_not_become_copies_of_its_first_member(shared, has_loop):
    def member(comm, has_loop):
        model = np.zeros(1)
        run = Run(shared, comm=comm, model=model, may_differ=["model"])
        for _ in run.enumerate(range(2)) if has_loop else ():
            model += comm.rank
        run.finish()
        return model[0]

    def refused(comm):
        with pytest.raises(ArgumentError, match=f"resume on {COMM.size} ranks"):
            member(comm, has_loop)

    member(COMM, has_loop=True)
    on_fewer(refused)
    assert member(COMM, has_loop) == 2 * COMM.rank
