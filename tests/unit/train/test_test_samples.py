"""A test score comes from samples that the model has not learned, read as in training."""

import re
import shutil
from pathlib import Path

import h5py
import numpy as np
import pytest
from support.training import summary
from train_commands import folder, hpcdist  # noqa: F401

from hpcdist.data import overlap, source
from hpcdist.data.command import import_
from hpcdist.train.command import train

TRAIN = "train --model softmax --epochs 1 --warmup 2 --learning-rate 0.05 --data"
LEARNED = "was trained on samples"
X = np.random.default_rng(0).normal(size=(200, 3)).astype(np.float32)
Y = X.argmax(1)


def save(name, x=X, y=Y, names=("fields", "kind")):
    if name.endswith(".csv"):
        np.savetxt(name, np.column_stack([x, y]), "%.9g", ",", header="a,b,c,label", comments="")
    elif name.endswith(".npz"):
        np.savez(name, x=x, y=y)
    else:
        with h5py.File(name, "w") as file:
            file.update(zip(names, (x, y), strict=True))


def scores(data):
    found = re.search(r"on (\d+) samples.*test loss ([\d.]+\d)", hpcdist(f"evaluate run --data {data}"))
    return int(found[1]), float(found[2])


def own_scores(samples):
    return samples, pytest.approx(summary()["test_loss"], abs=1e-4)


@pytest.mark.parametrize("flags", ["--test 0.25", "--test 0.25 --seed 7 --standardise"])
@pytest.mark.parametrize("suffix", [".npz", ".nc", ".csv"])
def test_the_training_source_keeps_its_split_under_any_name(suffix, flags):
    save(f"d{suffix}")
    hpcdist(f"data import d{suffix} -o d.h5 {flags}")
    hpcdist(f"{TRAIN} d.h5 --validation 0.1")
    Path("d.h5").unlink()
    shutil.move(f"d{suffix}", f"renamed{suffix}")
    assert scores(f"renamed{suffix}") == own_scores(50)


def test_a_pair_of_arrays_keeps_its_split_in_another_form():
    Path("pair").mkdir()
    np.save("pair/x", X)
    np.save("pair/y", Y)
    hpcdist("data import pair/x.npy pair/y.npy -o d.h5 --test 0.3 --seed 2")
    hpcdist(f"{TRAIN} d.h5")
    save("d.npz")
    assert scores("pair") == scores("d.npz") == own_scores(60)
    save("other.npz", -X, Y)
    assert scores("other.npz")[0] == 200


@pytest.mark.parametrize("suffix", [".npz", ".csv"])
def test_the_record_reveals_another_split_and_the_training_file_of_two(suffix):
    save(f"d{suffix}", X[:160], Y[:160])
    save(f"test{suffix}", X[160:], Y[160:])
    hpcdist(f"data import d{suffix} test{suffix} -o both.h5")
    hpcdist(f"{TRAIN} both.h5")
    Path("both.h5").unlink()
    assert scores(f"test{suffix}") == own_scores(40)
    assert LEARNED in hpcdist(f"evaluate run --data d{suffix}", code=1)
    assert "holds the training samples" in hpcdist(f"data import d{suffix} d{suffix} -o twice.h5", code=1)
    hpcdist(f"{TRAIN} d{suffix} --out drawn")
    shutil.rmtree("cache")
    for flags, code in {"--seed 2": 1, "--test 0.21": 1, "--test 0.1": 0}.items():
        hpcdist(f"data import d{suffix} -o again.h5 --force {flags}")
        assert (LEARNED in hpcdist("evaluate drawn --data again.h5", code=code)) == bool(code)


def test_the_training_file_reveals_its_samples_without_a_record():
    save("d.npz")
    hpcdist("data import d.npz -o d.h5 --test 0.25")
    with h5py.File("d.h5", "r+") as file:  # as 0.11.0 wrote it
        del file.attrs["origin"]
    hpcdist(f"{TRAIN} d.h5")
    save("reversed.csv", X[::-1], Y[::-1])
    save("longer.npz", np.vstack([X, X + 1, X + 2]), np.tile(Y, 3))
    hpcdist("data import d.npz -o again.h5 --seed 2")
    for name in ("d.npz", "reversed.csv", "longer.npz", "again.h5"):
        assert LEARNED in hpcdist(f"evaluate run --data {name}", code=1)
    save("other.npz", np.vstack([X[:10], X + 1]), np.r_[Y[:10], Y])
    assert "warning" not in hpcdist("evaluate run --data other.npz")
    shutil.move("again.h5", "d.h5")
    assert "was not checked for training samples" in hpcdist("evaluate run --data d.npz")
    assert "may have been learned" in hpcdist("evaluate run --data d.h5", code=1)
    save("unrelated.npz", X + 5, Y)
    hpcdist("data import unrelated.npz -o d.h5 --force")
    assert "was not checked for training samples" in hpcdist("evaluate run --data reversed.csv")


def test_a_grown_import_in_place_of_the_training_file_is_refused():
    save("d.npz", X[:150], Y[:150])
    save("grown.npz")
    hpcdist("data import d.npz -o d.h5")
    hpcdist(f"{TRAIN} d.h5")
    hpcdist("data import d.npz -o d.h5 --force --test 0.1")
    assert scores("d.h5")[0] == 15
    hpcdist("data import grown.npz -o d.h5 --force")
    assert "--data d.h5" not in hpcdist("evaluate run", code=1)
    for name in ("d.h5", Path("d.h5").absolute()):
        assert "may have been learned" in hpcdist(f"evaluate run --data {name}", code=1)
    assert "was not checked for training samples" in hpcdist("evaluate run --data grown.npz")
    assert scores("d.npz") == own_scores(30)


@pytest.mark.parametrize("compared", [20, 200, 25_000])
def test_training_samples_are_found_anywhere_in_their_source(compared, monkeypatch):
    monkeypatch.setattr(overlap, "COMPARED_SAMPLES", compared)
    x = np.random.default_rng(1).normal(size=(2400, 3)).astype(np.float32)
    save("d.npz", x[:2000], x[:2000].argmax(1))
    hpcdist(f"{TRAIN} d.npz")
    for start, code in {900: 1, 1600: 1, 1990: 0}.items():
        save("part.npz", x[start:][:400], x[start:][:400].argmax(1))
        assert (LEARNED in hpcdist("evaluate run --data part.npz", code=code)) == bool(code)


def test_samples_that_repeat_by_chance_are_tested():
    for name, x in zip(("d.npz", "other.npz"), np.random.default_rng(0).integers(2, size=(2, 200, 8)), strict=True):
        save(name, x, x[:, 0])
    hpcdist(f"{TRAIN} d.npz")
    assert scores("other.npz")[0] == 200


@pytest.mark.parametrize("compared", [100, 25_000])
@pytest.mark.parametrize("suffix", [".npz", ".csv"])
def test_a_test_set_that_is_part_of_the_training_set_is_refused(suffix, compared, monkeypatch):
    monkeypatch.setattr(overlap, "COMPARED_SAMPLES", compared)
    save(f"d{suffix}")
    save(f"part{suffix}", X[110:], Y[110:])
    hpcdist(f"data import d{suffix} part{suffix} -o both.h5")
    assert "most of the test samples are also training samples" in hpcdist(f"{TRAIN} both.h5", code=1)


def test_a_validation_set_that_is_part_of_the_training_set_is_refused():
    np.savez("d", x=X, y=Y, x_val=X[::4], y_val=Y[::4])
    assert "most of the validation samples are also training samples" in hpcdist(f"{TRAIN} d.npz", code=1)


@pytest.mark.parametrize("sign", [1, -1])
def test_training_samples_that_stand_in_for_a_test_set_give_no_test_score(sign):
    with h5py.File("own.h5", "w") as file:
        file.update({"train/x": X, "train/y": Y, "test/x": sign * X[:50], "test/y": Y[:50]})
    trainings = f"{TRAIN} own.h5", f"{TRAIN} own.h5 --epochs 2 --resume auto"
    for command in (*trainings, "evaluate run", "evaluate run --data own.h5"):
        assert ("NO TEST SCORE" in hpcdist(command)) == (sign == 1)
        assert summary()["is_test_learned"] == (sign == 1)


def test_a_supplied_test_set_may_have_duplicates():
    np.savez("some", x_train=X[:120], y_train=Y[:120], x_test=X[80:], y_test=Y[80:])
    x = np.random.default_rng(0).integers(2, size=(600, 8))
    np.savez("discrete", x_train=x[:500], y_train=x[:500, 0], x_test=x[500:], y_test=x[500:, 0])
    for name in ("some", "discrete"):
        said = " ".join(hpcdist(f"{TRAIN} {name}.npz --out {name}").split())
        assert ("over a tenth of the test samples" in said) == (name == "some")
        assert ("over a tenth" in " ".join(hpcdist(f"evaluate {name}").split())) == (name == "some")


@pytest.mark.parametrize("split", ["test", "validation"])
def test_labels_that_training_lacks_are_refused(split):
    arrays = {f"{part}/{role}": each for part in ("train", "test", "validation") for role, each in (("x", X), ("y", Y))}
    with h5py.File("ready.h5", "w") as file:
        file.update(arrays | {f"{split}/y": Y + 2})
        file.attrs["classes"] = 5
    for command in (TRAIN, "data check"):
        refusal = hpcdist(f"{command} ready.h5", code=1)
        assert (
            f"{(Y > 0).sum()} of the 200 {split} samples have labels that no training sample has: '3', '4'" in refusal
        )


def test_only_a_majority_of_new_labels_is_refused():
    names = np.array(["a", "b", "c", "a."])
    np.savez("d", x_train=X, y_train=names[Y], x_test=-X[:4], y_test=names[[3, 3, 3, 0]])
    for command in (TRAIN, "data import -o d.h5"):
        assert "has: 'a.'; write them as" in hpcdist(f"{command} d.npz", code=1)
    assert not Path("d.h5").exists()
    np.savez("d", x_train=X, y_train=names[Y], x_test=-X[:4], y_test=["d", "d", "b", "a"])
    hpcdist(f"{TRAIN} d.npz")


def test_one_label_in_another_spelling_is_refused():
    names = np.array(["cat", "dog", "eel"])
    np.savez("d", x_train=X, y_train=names[Y], x_test=-X, y_test=["Cat", *names[Y[1:]]])
    for command in (TRAIN, "data import -o d.h5"):
        assert "'Cat'; write them as the training set does: 'cat'" in hpcdist(f"{command} d.npz", code=1)


def save_towns(name, towns, x):
    Path(name).write_text("town,a,label\n" + "".join(f"{t},{a},{y}\n" for t, a, y in zip(towns, x, Y, strict=True)))


def test_categories_in_another_spelling_are_refused_except_in_the_training_table():
    towns = np.array(["ayr", "ely", "rye"])[Y]
    own = towns.copy()
    own[source.tested_rows(200, source.TEST, source.SEED).argmax()] = "ELY"
    save_towns("d.csv", own, X[:, 0])
    hpcdist(f"{TRAIN} d.csv")
    shutil.rmtree("cache")
    assert scores("d.csv") == own_scores(40)
    save_towns("other.csv", np.char.replace(towns, "ayr", "Ayr"), X[:, 1])
    save_towns("clean.csv", towns, X[:, 0])
    for command in ("evaluate run --data", "data import -o both.h5 clean.csv"):
        assert "'Ayr'; write them as the training table does: 'ayr'" in hpcdist(f"{command} other.csv", code=1)
    save_towns("other.csv", np.char.replace(towns, "ayr", "wem"), X[:, 1])
    assert scores("other.csv")[0] == 200


def test_a_new_run_needs_its_validation_set_and_a_stored_one_does_not():
    save("d.npz")
    hpcdist(f"{TRAIN} d.npz")
    np.savez("d", x=X, y=Y, x_val=X[:9], y_val=Y[:8])
    assert scores("d.npz") == own_scores(40)
    assert "resumed from" in hpcdist("train --resume auto --epochs 2")
    assert "the validation set is unusable" in hpcdist(f"{TRAIN} d.npz --out new", code=1)


def test_datasets_may_differ_from_those_of_training_only_in_their_split():
    save("d.nc", names=("train_fields", "train_kind"))
    save("test.nc", -X, names=("test/fields", "test/kind"))
    save("wind.nc", -X, names=("wind", "region"))
    hpcdist(f"{TRAIN} d.nc")
    assert scores("test.nc")[0] == 200
    for command in ("evaluate run --data", "data import -o d.h5 d.nc"):
        assert "has wind, region in place of" in hpcdist(f"{command} wind.nc", code=1)
    hpcdist("data import wind.nc -o named.h5 --samples wind --label region")
    assert scores("named.h5")[0] == 40


@pytest.mark.parametrize(("old", "new"), [("b", "age"), ("label", "class")])
def test_an_import_with_another_column_is_refused(old, new):
    save("d.csv")
    hpcdist(f"{TRAIN} d.csv")
    save("other.csv", -X)
    Path("other.csv").write_text(Path("other.csv").read_text().replace(f",{old}", f",{new}"))
    hpcdist("data import other.csv -o other.h5")
    assert f"column {new!r} where the training data had {old!r}" in hpcdist("evaluate run --data other.h5", code=1)


def test_arrays_that_were_standardised_separately_are_refused():
    for name, x in {"d": X, "other": X + 1}.items():
        save(f"{name}.npz", x)
        hpcdist(f"data import {name}.npz -o {name}.h5 --standardise")
    hpcdist(f"{TRAIN} d.h5")
    for name in ("other.h5", "other.npz"):
        assert "are scaled differently" in hpcdist(f"evaluate run --data {name}", code=1)


@pytest.mark.parametrize("name", ["d.npz", "d.nc"])
def test_one_feature_per_sample_is_a_column(name):
    save("column.npz", 100 * X[:, :1], 3 * X[:, 0])
    hpcdist(f"{TRAIN} column.npz --out column")
    save(name, 100 * X[:, 0], 3 * X[:, 0], "xy")
    hpcdist(f"{TRAIN} {name}")
    hpcdist("checkpoint compare column/checkpoints run/checkpoints")
    assert scores(name) == own_scores(40)
    hpcdist("checkpoint export run/checkpoints model.npz")
    assert np.load("model.npz")["parameters/weight"].shape == (1, 1)


def test_one_feature_is_unpacked_and_not_taken_for_labels():
    save("d.nc", np.arange(200, dtype=np.int16), X[:, 0])
    with h5py.File("d.nc", "r+") as file:
        file["fields"].attrs["scale_factor"] = 0.5
    hpcdist("data import d.nc -o d.h5 --label kind")
    with h5py.File("d.h5") as file:
        assert sorted([*file["train/x"][:, 0], *file["test/x"][:, 0]]) == [*np.arange(200) / 2]
    np.save("x", X)
    np.save("y", Y)
    assert "give the samples first" in hpcdist("data import y.npy x.npy -o swapped.h5", code=1)


def test_train_points_to_the_import_for_its_flags():
    own, others = (
        {flag for each in command.params for flag in each.opts + each.secondary_opts} for command in (train, import_)
    )
    for flag in {flag for flag in others if flag.startswith("--")} - own - {"--force"}:
        assert "hpcdist data import" in hpcdist(f"train {flag}", code=2)
    save("d.nc", X[:, 0], X[:, 1])
    refusal = hpcdist(f"{TRAIN} d.nc --task regression", code=1)
    assert "`hpcdist data import d.nc --task regression -o NEW.h5`" in refusal


SPLITTING = """
import numpy as np

def data(seed):
    x = np.random.default_rng(0).normal(size=(200, 3)).astype("f")
    samples = [(x[index], x[index].argmax()) for index in np.random.default_rng(seed).permutation(200)]
    return samples[:150], samples[150:]

seeded = lambda: data(1)
unseeded = another = lambda: data(None)

class Noisy(list):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x + np.random.default_rng().random(3, "f") / 100, y

class Flipped(list):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x[::-1].copy() if index > 1 and np.random.default_rng().random() < 0.5 else x, y

flipped = lambda: tuple(map(Flipped, data(1)))
noisy = lambda: tuple(map(Noisy, data(1)))
noisy_unseeded = lambda: tuple(map(Noisy, data(None)))
"""


def test_the_data_function_of_a_run_must_repeat_its_split():
    Path("own.py").write_text(SPLITTING)
    hpcdist(f"{TRAIN} own.py:seeded --validation 0.1")
    assert scores("own.py:seeded") == own_scores(50)
    hpcdist(f"{TRAIN} own.py:unseeded")
    assert "seed its split" in hpcdist("evaluate run --data own.py:unseeded", code=1)
    assert scores("own.py:another")[0] == 50
    Path("site").mkdir()
    shutil.copy("own.py", "site")
    assert scores("site/own.py:unseeded")[0] == 50
    assert "seed its split" in hpcdist("evaluate run --data site/../own.py:unseeded", code=1)
    Path("own.py").unlink()
    assert "seed its split" in hpcdist("evaluate run --data site/own.py:unseeded", code=1)


def test_samples_with_their_own_generator_must_repeat_their_split_too():
    Path("own.py").write_text(SPLITTING)
    for data in ("own.py:noisy", "own.py:flipped"):
        hpcdist(f"{TRAIN} {data}")
        assert scores(data)[0] == 50
    hpcdist(f"{TRAIN} own.py:noisy_unseeded")
    assert "seed its split" in hpcdist("evaluate run --data own.py:noisy_unseeded", code=1)


COUNTING = """
import numpy as np

class Line:
    parameters = {"slopes": np.zeros(3)}

    def loss_and_gradients(self, weights, x, y):
        error = x @ weights["slopes"] - y
        return (error**2).mean(), {"slopes": 0 * error @ x}

class Classifier(Line):
    def predict(self, weights, x):
        return x
"""


def test_a_model_with_its_own_loss_may_be_tested_on_new_counts():
    Path("own.py").write_text(COUNTING)
    with h5py.File("d.h5", "w") as file:
        file.update({"train/x": X, "train/y": Y, "test/x": -X, "test/y": Y + 3})
    hpcdist("train --data d.h5 --steps 2 --model own.py:Line")
    assert summary()["test_loss"] == pytest.approx(np.mean((Y + 3) ** 2))
    assert "store them as floats" in hpcdist("train --data d.h5 --model own.py:Classifier --out other", code=1)


def test_a_few_training_samples_are_no_test_set():
    save("d.npz")
    hpcdist("data import d.npz -o d.h5")
    hpcdist(f"{TRAIN} d.h5")
    with h5py.File("d.h5") as file:
        x, y = file["train/x"][:3], file["train/y"][:3]
    save("learned.npz", x, y)
    assert LEARNED in hpcdist("evaluate run --data learned.npz", code=1)
    save("new.npz", np.vstack([x[:1], -x[1:]]), y)
    assert scores("new.npz")[0] == 3


def test_a_small_part_of_a_hand_written_training_file_is_refused():
    for name, learned, tested in (("own.h5", slice(150), slice(150, 200)), ("part.h5", slice(50, 90), slice(50))):
        with h5py.File(name, "w") as file:
            file.update({"train/x": X[learned], "train/y": Y[learned], "test/x": X[tested], "test/y": Y[tested]})
    hpcdist(f"{TRAIN} own.h5")
    assert LEARNED in hpcdist("evaluate run --data part.h5", code=1)


def test_data_that_cannot_be_compared_with_a_function_is_reported_as_unchecked():
    save("d.npz")
    Path("made.py").write_text(
        "import numpy as np\n"
        "samples = [*zip(*np.load('d.npz').values())]\n"
        "def data(): return samples[:150], samples[150:]\n"
        "def other(): return samples[150:], samples[:50]\n"
    )
    hpcdist(f"{TRAIN} made.py:data")
    assert "not checked" not in hpcdist("evaluate run --data made.py:data")
    for data in ("made.py:other", "d.npz"):
        assert f"{data} was not checked for training samples" in hpcdist(f"evaluate run --data {data}")


def test_a_function_that_loads_its_training_set_twice_has_no_test_score():
    Path("made.py").write_text(
        "import numpy as np\n"
        "def load(seed): return [(x, i % 2) for i, x in enumerate(np.random.default_rng(seed).random((60, 8), 'f'))]\n"
        "def twice(): return load(0), load(0)[:20]\n"
        "def tail(): return load(0), load(0)[40:]\n"
        "def apart(): return load(0), load(1)[:20]\n"
    )
    assert "NO TEST SCORE" in hpcdist(f"{TRAIN} made.py:twice")
    assert summary()["is_test_learned"]
    assert "NO TEST SCORE" in hpcdist(f"{TRAIN} made.py:tail")
    assert "NO TEST SCORE" not in hpcdist(f"{TRAIN} made.py:apart")
