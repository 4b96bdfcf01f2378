"""Plans of `compiled:FILE.py:FUNCTION` have the bits of the function, which runs on the same ranks."""

import numpy as np
import pytest
from mpi4py import MPI
from support.compiled_cases import FUNCTIONS, MAIN, check_bits, name_of, write_functions
from support.training import train

import hpcdist
from hpcdist.functions.simulated import process
from hpcdist.util.user_code import load_function

pytestmark = pytest.mark.mpi
WORLD = MPI.COMM_WORLD
QUICK = ("binary_blocks", "traeff", "swing", "lopsided", "own_last", "rank_order")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return write_functions(WORLD, tmp_path_factory.mktemp("functions"))


@pytest.mark.extra_ranks(4)
@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=[] if case in QUICK else pytest.mark.soak) for case in (*MAIN, *FUNCTIONS)]
)
def test_a_plan_has_the_bits_of_its_function(comm, folder, case):
    if case == "swing" and comm.size.bit_count() > 1:
        with pytest.raises(hpcdist.ArgumentError, match=f"does not support {comm.size} ranks"):
            hpcdist.plan(comm, np.ones(8, "f4"), algorithm=f"compiled:{name_of(case, folder)}")
        return
    for count in (3, 3001):
        check_bits(comm, name_of(case, folder), count)
    check_bits(comm, name_of(case, folder), 3001, segment_nbytes=256)


@pytest.mark.parametrize("dtype", ["float64", "complex64", "int32"])
def test_other_dtypes(comm, folder, dtype):
    check_bits(comm, name_of("traeff", folder), 1001, dtype)


@pytest.mark.parametrize("count", [0, 1, 2_000_003])
def test_extreme_lengths(comm, folder, count):
    check_bits(comm, name_of("lopsided", folder), count)


@pytest.mark.parametrize(("op", "dtype"), [("avg", "float32"), ("avg", "int32"), ("avg", "bfloat16"), ("max", "int64")])
def test_the_schedule_takes_other_operators(comm, folder, op, dtype):
    pattern = np.arange(101) % 7
    buffer = (2 * comm.rank + pattern).astype(dtype)
    with hpcdist.plan(comm, buffer, op=op, algorithm=f"compiled:{name_of('own_last', folder)}") as plan:
        plan()
    np.testing.assert_array_equal(buffer.astype(float), pattern + (comm.size - 1) * (1 if op == "avg" else 2))


@pytest.mark.parametrize("codec", ["float16", "blockwise8"])
def test_the_schedule_takes_a_codec(comm, folder, codec):
    buffer = np.ones(1001, "f4")
    with hpcdist.plan(comm, buffer, codec=codec, algorithm=f"compiled:{name_of('lopsided', folder)}") as plan:
        plan()
    np.testing.assert_allclose(buffer, comm.size, rtol=0.02)


def test_only_rank_0_compiles_and_only_once(comm, folder, monkeypatch):
    asked = []
    ask = process._ask
    monkeypatch.setattr(process, "_ask", lambda *arguments: asked.append(arguments) or ask(*arguments))
    for _ in range(2):
        hpcdist.plan(comm, np.ones(77, "f4"), algorithm=f"compiled:{name_of('sendrecv', folder)}").close()
    assert len(asked) == (comm.rank == 0)


def test_a_refusal_reaches_all_ranks(comm, folder):
    if comm.rank == 0:
        text = FUNCTIONS["sendrecv"].replace("+= incoming", "+= np.nan_to_num(incoming)")
        (folder / "clean.py").write_text(text.replace("    parts =", "    np.isnan(buffer)\n    parts ="))
    comm.Barrier()
    with pytest.raises(hpcdist.ArgumentError, match=r"applies isnan to the values at .*clean.py:9"):
        hpcdist.plan(comm, np.ones(64, "f4"), algorithm=f"compiled:{folder}/clean.py:allreduce")
    with pytest.raises(hpcdist.ArgumentError, match="cannot be read"):
        hpcdist.plan(comm, np.ones(64, "f4"), algorithm=f"compiled:{folder}/absent.py:allreduce")


def test_a_setting_of_the_program_is_not_ignored(comm, folder, monkeypatch):
    if comm.rank == 0:
        text = FUNCTIONS["lopsided"].replace("[4, 8]", "[int(os.environ.get('CUT', allreduce.cut))]")
        (folder / "tunable.py").write_text(f"import os\n{text}\nallreduce.cut = 0\n")
    comm.Barrier()
    name = f"{folder}/tunable.py:allreduce"
    check_bits(comm, name, 1001)
    load_function(name).cut = 500
    if comm.size > 2:
        with pytest.raises(hpcdist.ArgumentError, match="gives other bits than where its file is imported anew"):
            hpcdist.plan(comm, np.ones(1001, "f4"), algorithm=f"compiled:{name}")
    monkeypatch.setenv("CUT", "300")
    check_bits(comm, name, 1001)


@pytest.mark.parametrize("case", ["ring", "sendrecv"])
def test_a_blocking_call_names_the_plan(comm, folder, case):
    with pytest.raises(hpcdist.ArgumentError, match=r"for one length, so use it in hpcdist\.plan"):
        hpcdist.allreduce(comm, np.ones(8), algorithm=f"compiled:{name_of(case, folder)}")


def test_an_optimizer_takes_the_steps_of_the_function(comm, folder):
    results = []
    for prefix in ("explicit", "compiled"):
        weights = {"a": np.zeros(301, "f4"), "b": np.zeros((7, 5), "f4")}
        algorithm = f"{prefix}:{name_of('traeff', folder)}"
        with hpcdist.DistributedOptimizer(
            comm, weights, "sgd", 0.1, algorithm=algorithm, bucket_bytes=256
        ) as optimizer:
            random = np.random.default_rng(comm.rank)
            for _ in range(3):
                optimizer.step({name: random.normal(size=each.shape).astype("f4") for name, each in weights.items()})
        results.append([each.tobytes() for each in weights.values()])
    assert results[0] == results[1]


def test_the_trainer_resumes_with_the_bits_of_the_function(folder):
    name = name_of("traeff", folder)
    whole = train(folder / "explicit", algorithm=f"explicit:{name}", epochs=1, checkpoint_every=7)
    first = train(folder / "first", algorithm=f"compiled:{name}", epochs=1, checkpoint_every=7, keep=9)
    checkpoint = str(folder / "first" / "checkpoints" / "step-00000007")
    rest = train(folder / "rest", algorithm=f"compiled:{name}", epochs=1, resume=checkpoint)
    assert whole == first == first[:7] + rest
