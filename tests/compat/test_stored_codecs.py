"""Loops that releases stored with a codec continue with today's methods, and say so if those differ."""

import numpy as np
import pytest
from support.released import (
    V0_6,
    V0_8,
    V0_9,
    V0_10,
    check_loops_continue,
    check_recorded,
    newest_arrays,
    on_ranks,
)

WARNING = "continues with a corrected method: "


@pytest.fixture(autouse=True)
def loopback(monkeypatch):
    monkeypatch.setenv("HPCDIST_INTERFACE", "lo")


@pytest.mark.parametrize(
    ("release", "ranks", "loops"),
    [
        (V0_10, 3, "columns rows powersgd qsgd terngrad"),
        pytest.param(V0_8, 3, "qsgd terngrad powersgd", marks=pytest.mark.long),  # with a named algorithm, and matrices
        pytest.param(V0_9, 5, "qsgd", marks=pytest.mark.long),
    ],
)
def test_loops_whose_method_is_unchanged_continue_as_recorded(stored, release, ranks, loops):
    stored(release)
    assert WARNING not in check_loops_continue("numpy", ranks, loops.split())


@pytest.mark.parametrize(
    ("release", "loops"),
    [(V0_10, ["old-onebit", "old-powersgd", "old-qsgd"]), pytest.param(V0_8, ["onebit"], marks=pytest.mark.soak)],
)
def test_loops_with_earlier_codecs_continue_from_their_stored_weights(stored, release, loops):
    """The methods differ, so only the first loss must be near the recorded one."""
    stored(release)
    output = on_ranks(3, f"python numpy_loops.py own-loops {' '.join(loops)} 2>&1")
    assert "not exact" not in output
    for loop in loops:
        assert output.count(WARNING + loop.removeprefix("old-")) == 1
        name = f"numpy-{loop}"
        with np.load(f"new/{name}.npz") as new, np.load(f"expected/{name}-on-3-close.npz") as old:
            check_recorded(f"{name}-on-3-exact", 0, **{f"{name} {key}": new[key] for key in new})
            assert all(np.isfinite(values).all() for values in new.values())
            assert new["losses"][0] == pytest.approx(old[f"{name} losses"][0], rel=0.03)


def test_a_loop_with_dgc_continues_with_the_corrected_weight_decay(stored):
    """The release has recorded the weights with its weaker decay. The last launch only repeats the save."""
    stored(V0_6)
    outputs = [on_ranks(2, f"python methods.py {steps} 2>&1") for steps in (10, 15, 15)]
    assert [output.count(WARNING + "dgc") for output in outputs] == [1, 0, 0]
    new = newest_arrays("methods/loop")
    with np.load("expected/methods-loop.npz") as old:
        assert np.linalg.norm(new["parameters/w"]) < 0.95 * np.linalg.norm(old["parameters/w"])
