"""Pipeline schedules: published orders, times and memory use, freedom from deadlock, and schedule files."""

import numpy as np
import pytest
from click.testing import CliRunner

from hpcdist.errors import ScheduleError
from hpcdist.kernels.reduce import DTYPES
from hpcdist.models import MLP
from hpcdist.models.model import cross_entropy
from hpcdist.optim.layers import views
from hpcdist.parallel.pipeline.command import pipeline
from hpcdist.parallel.pipeline.order import BACKWARD, FORWARD, Action, Order, checked, read
from hpcdist.parallel.pipeline.schedules import NAMES, make
from hpcdist.parallel.pipeline.simulation import Costs, peak_activations, simulate
from hpcdist.parallel.pipeline.stage import Layers

ZBV = """\
0F0,0F1,0F2,3F0,3I0,3W0,3F1,3I1,3W1,0F3,0I0,0W0,3F2,3I2,3W2,0I1,0W1,3F3,3I3,3W3,0I2,0W2,0I3,0W3
1F0,2F0,1F1,2F1,2I0,2W0,1F2,1I0,1W0,2F2,2I1,2W1,1F3,1I1,1W1,2F3,2I2,2W2,1I2,2I3,1I3,1W2,2W3,1W3"""
DUALPIPEV = """\
0F0,0F1,0F2,3F0,3I0,3W0,3F1,(0F3;3B1)OVERLAP_F_B,(3F2;0B0)OVERLAP_F_B,3B2,(3F3;0B1)OVERLAP_F_B,3B3,0I2,0W2,0I3,0W3
1F0,2F0,1F1,2F1,1F2,2B0,(2F2;1B0)OVERLAP_F_B,(1F3;2B1)OVERLAP_F_B,(2F3;1B1)OVERLAP_F_B,2B2,1B2,2I3,1I3,2W3,1W3"""
ONE_BY_ONE = "0F0,0F1,0B0,0F2,0B1,0F3,0B2,0B3\n1F0,1B0,1F1,1B1,1F2,1B2,1F3,1B3"


@pytest.mark.parametrize(("name", "text"), [("1f1b", ONE_BY_ONE), ("zbv", ZBV), ("dualpipev", DUALPIPEV)])
def test_orders_of_two_ranks_and_four_micro_batches(name, text):
    assert str(make(name, 2, 4)) == text
    assert read(text, name) == make(name, 2, 4)


TIMES = {  # ranks, micro-batches -> of gpipe, 1f1b, interleaved by 2 and by 4, zb-h1, zbv, dualpipe, dualpipev
    (2, 4): (15, 15, 13.5, 12.75, 13, 12.5, 12, 13),
    (4, 8): (33, 33, 28.5, 26.25, 27, 25.5, 26, 27),
    (4, 16): (57, 57, 52.5, 50.25, 51, 49.5, 50, 51),
    (8, 16): (69, 69, 58.5, 53.25, 55, 51.5, 54, 55),
    (8, 32): (117, 117, 106.5, 101.25, 103, 99.5, 102, 103),
}


@pytest.mark.parametrize("shape", TIMES)
def test_times_where_all_passes_take_equally_long(shape):
    names = ("gpipe", "1f1b", "interleaved:2", "interleaved:4", "zb-h1", "zbv", "dualpipe", "dualpipev")
    assert tuple(simulate(make(name, *shape)).seconds for name in names) == TIMES[shape]


def test_overlapped_forward_and_backward_passes_save_time():
    assert simulate(make("dualpipev", 4, 16), Costs(both=2.0)).seconds == 38


@pytest.mark.sampled
@pytest.mark.parametrize("costs", [Costs(1, 1, 1), Costs(1, 1.2, 0.8), Costs(2, 3, 1), Costs(1.5, 2, 1.5)])
@pytest.mark.parametrize("ranks", [2, 3, 5, 8])
def test_bubbles_are_those_of_the_formulas(ranks, costs):
    forward, backward = costs.forward, costs.input + costs.weight
    bubbles = {
        "gpipe": forward + backward,
        "1f1b": forward + backward,
        "interleaved:3": (forward + backward) / 3,
        "zb-h1": forward + costs.input - costs.weight,
    }
    for name, each in bubbles.items():
        for count in (2 * ranks, 3 * ranks, 4 * ranks):
            played = simulate(make(name, ranks, count), costs)
            assert played.seconds - count * costs.whole == pytest.approx((ranks - 1) * each)


def test_peak_activations_match_the_published_values():
    ranks, count = 4, 16
    wanted = {
        "gpipe": [16] * 4,
        "1f1b": [4, 3, 2, 1],
        "eager-1f1b": [7, 5, 3, 1],
        "interleaved": [5.5, 4.5, 3.5, 2.5],
        "zb-h1": [4] * 4,
        "zb-h2": [7] * 4,
        "interleaved-zb": [4] * 4,
        "zbv": [4] * 4,
        "dualpipe": [5] * 4,
        "dualpipev": [4.5] * 4,
    }
    assert {name: list(simulate(make(name, ranks, count)).peaks) for name in NAMES} == wanted


@pytest.mark.sampled
@pytest.mark.parametrize("ranks", range(1, 9))
def test_few_micro_batches_work_or_are_refused_with_the_reason(ranks):
    for name in NAMES:
        for count in range(1, 2 * ranks + 1):
            if name.startswith("dualpipe") and (count < 2 * ranks or (name == "dualpipe" and ranks % 2)):
                with pytest.raises(ValueError, match="micro-batches"):
                    make(name, ranks, count)
                continue
            order = make(name, ranks, count)
            assert simulate(order).seconds >= 3 * count
            assert order.micro_batches == count


@pytest.mark.parametrize(
    "seeds",
    [
        range(40),
        pytest.param(range(40, 200), marks=pytest.mark.long),
        pytest.param(range(200, 1000), marks=pytest.mark.soak),
    ],
    ids=str,
)
def test_dynamic_reordering_never_deadlocks(seeds):
    """With random costs, memory and jitter, each run completes and stays within its memory limit."""
    for seed in seeds:
        generator = np.random.default_rng(seed)
        name, ranks = NAMES[seed % len(NAMES)], int(generator.integers(1, 4)) * 2
        order = make(name, ranks, int(generator.integers(1, 3)) * 2 * ranks)
        costs, extra = (
            Costs(*generator.uniform(0.1, 2, 3), transfer=generator.uniform(0, 1)),
            int(generator.integers(3)),
        )
        played = simulate(
            order, costs, extra_micro_batches=extra, jitter=lambda action, draw=generator: draw.lognormal(0, 0.5)
        )
        share = ranks / order.depth
        for row, peak in zip(order.rows, played.peaks, strict=True):
            assert peak <= peak_activations(row) * share + extra


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["1f1b", "zb-h1", "zbv", "dualpipev"])
def test_reordering_with_two_extra_activations_is_faster_under_jitter(name):
    order, gains = make(name, 4, 16), []
    actions = [action for row in order.rows for cell in row for action in cell]
    for seed in range(16):
        times = dict(zip(actions, np.random.default_rng(seed).lognormal(0, 0.3, len(actions)), strict=True))
        strict, hint = (
            simulate(order, Costs(transfer=0.05), extra_micro_batches=extra, jitter=times.__getitem__).seconds
            for extra in (None, 2)
        )
        gains.append(strict / hint)
    assert np.percentile(gains, 1) > 0.99
    assert np.median(gains) > 1.03


def test_an_invalid_schedule_is_refused_with_the_action():
    good = make("1f1b", 2, 2)
    (first, *rest), last = good.rows
    again, elsewhere = Action(0, FORWARD, 0), Action(1, FORWARD, 1)
    for rows, words in (
        ((tuple(rest), last), "micro-batch 0 needs F and B"),
        (((first, first, *rest), last), f"{again} appears twice, on ranks 0 and 0"),
        (((first, *rest, (elsewhere,)), tuple(cell for cell in last if cell != (elsewhere,))), "stage 1 is on ranks"),
    ):
        with pytest.raises(ScheduleError, match=words):
            checked(Order("mine", rows, 2))
    backwards = Order("mine", (good.rows[0][::-1], good.rows[1]), 2)
    with pytest.raises(
        ScheduleError, match=r"rank 0 at 0B1 is waiting for 0F1, 1B1.*; rank 1 at 1F0 is waiting for 0F0"
    ):
        simulate(checked(backwards))
    with pytest.raises(ScheduleError, match=r"mine, line 2, rank 1: cell 2 is '1X0'"):
        read("0F0,0B0\n1F0,1X0", "mine")


def test_files_with_messages_and_bubbles_are_read():
    text = "0F0,0SEND_F0,,0RECV_B0,0B0\n\n,1RECV_F0,1F0,1B0,1SEND_B0\n\n"
    assert read(text, "mine").rows == make("1f1b", 2, 1).rows


def test_backward_passes_may_come_in_any_order_that_a_file_has():
    """As in ScheduleLoopedBFS of PyTorch, where the last micro-batch goes back first."""
    order = read("0F0,0F1,0F2,,,0B2,0B1,0B0\n,1F0,1F1,1F2,1B2,1B1,1B0", "breadth-first")
    assert simulate(order).seconds == simulate(make("gpipe", 2, 3)).seconds
    assert [*map(str, order.needs(Action(0, BACKWARD, 1)))] == ["0F1", "1B1", "0B2"]


@pytest.mark.parametrize(("text", "rank"), [("", 0), ("\n\n", 0), ("0F0,0B0\n1RECV_F0,,", 1)])
def test_a_rank_without_actions_is_refused(text, rank):
    with pytest.raises(ScheduleError, match=f"mine: rank {rank} has no actions"):
        read(text, "mine")


def test_zero_costs_give_no_bubble():
    played = simulate(make("1f1b", 2, 2), Costs(0, 0, 0))
    assert (played.seconds, played.bubble) == (0, 0)


@pytest.mark.parametrize("dtype", ["float32", "float16", "bfloat16"])
def test_a_stage_matches_the_model_for_any_input_dtype(dtype):
    model, labels = MLP((4,), 3, hidden=5), np.array([0, 2])
    parameters = model.initialize(0).astype(DTYPES[dtype])
    x, wanted = np.array([[0, 1, 2, 3], [250, 5, 6, 7]], np.uint8), np.empty_like(parameters)
    loss, _ = model.loss_and_gradient(parameters, x, labels, wanted)
    stage = Layers(model.layers, views(parameters, model.shapes), first=True)
    found, _, delta = cross_entropy(stage.forward(0, x), labels)
    stage.by_input(0, delta)
    stage.by_weights(0)
    assert found == loss
    assert stage.gradient.astype(wanted.dtype).tobytes() == wanted.tobytes()


def run(*words):
    done = CliRunner().invoke(pipeline, [*map(str, words)])
    return done.exit_code, done.output


def test_commands_print_and_draw_schedules_and_read_their_own_csv(tmp_path):
    shape = ["--stages", 3, "--micro-batches", 6]
    code, text = run("show", "--schedule", "1f1b", *shape)
    assert (code, text.splitlines()[2][:24]) == (0, "rank 2:         2F0 2B0 ")
    assert run("show", "--schedule", "dualpipev", *shape, "--format", "csv", "--out", tmp_path / "mine.csv")[0] == 0
    again = run("show", "--schedule", tmp_path / "mine.csv", "--format", "csv")[1]
    assert again == (tmp_path / "mine.csv").read_text()
    for name in ("dualpipev", "interleaved:3"):
        code, _ = run("show", "--schedule", name, *shape, "--format", "picture", "--out", tmp_path / "mine.png")
        assert (code, (tmp_path / "mine.png").stat().st_size > 10_000) == (0, True)
    code, text = run("predict", *shape, "--transfer", 0.1)
    assert code == 0
    assert "dualpipe: the numbers of ranks and micro-batches must both be even, got 3 and 6" in text
    assert run("show", "--schedule", "1f2b")[1].startswith("Error: there is no pipeline schedule '1f2b'; choose from")
    code, text = run("show", "--schedule", "1f1b", "--out", tmp_path / "missing" / "mine.txt")
    assert (code, text.startswith("Error: ")) == (1, True)


def test_a_backward_pass_depends_on_the_next_stage_and_the_previous_micro_batch():
    whole, halves = make("1f1b", 2, 2), make("zb-h1", 2, 2)
    assert [*whole.needs(Action(0, BACKWARD, 1))] == [
        Action(0, FORWARD, 1),
        Action(1, BACKWARD, 1),
        Action(0, BACKWARD, 0),
    ]
    assert [*map(str, halves.needs(Action(0, "I", 1)))] == ["0F1", "1I1"]
    assert [*map(str, halves.needs(Action(0, "W", 1)))] == ["0I1", "0W0"]


@pytest.mark.parametrize(
    ("name", "separator", "quote", "before", "after", "encoding"),
    [
        ("a.csv", ",", "", "", ",,,\r\n\r\n", "utf-8-sig"),
        ("a.CSV", ";", '"', "sep=;\r\n", ";;\r\n", "utf-8"),
        ("a.csv", ";", "", "# mine\r\n", "", "utf-8"),
        ("a.txt", "\t", "", "\t\t\r\n", "", "utf-16"),
    ],
)
def test_a_schedule_saved_by_a_spreadsheet_is_read(tmp_path, name, separator, quote, before, after, encoding):
    rows = (line.split(",") for line in str(make("dualpipev", 2, 4)).splitlines())
    text = "".join(separator.join(f"{quote}{cell}{quote}" for cell in row) + "\r\n" for row in rows)
    (tmp_path / name).write_bytes(f"{before}{text}{after}".encode(encoding))
    expected = run("show", "--schedule", "dualpipev", "--stages", "2", "--micro-batches", "4")
    assert "OVERLAP" in expected[1]
    assert run("show", "--schedule", tmp_path / name) == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("777777777F0,777777777B0", "a stage 777777777 but no stage 0"),
        ("0F777777777,0B777777777", "micro-batch 0 needs F and B"),
        ("\n\n0F0,0X0", "line 3, rank 0: cell 2"),
        (f"0F{'7' * 5000}", "line 1, rank 0: cell 1"),
        ("", "rank 0 has no actions"),
    ],
    ids=["stage", "micro-batch", "cell", "digits", "empty"],
)
def test_a_bad_schedule_file_gives_one_line(tmp_path, text, message):
    (tmp_path / "bad.csv").write_text(text)
    status, output = run("show", "--schedule", tmp_path / "bad.csv")
    (line,) = output.splitlines()
    assert status == 1
    assert "bad.csv" in line
    assert message in line


def test_a_dollar_sign_in_the_file_name_is_drawn_as_text(tmp_path):
    path = tmp_path / "a$\\b{$.csv"
    path.write_text("0F0,0B0")
    assert run("show", "--schedule", path, "--format", "picture", "--out", tmp_path / "a.svg")[0] == 0
