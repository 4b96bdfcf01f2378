"""Which variables of a script `Run` finds to block a resume, without running the calls that decide it."""

from textwrap import indent

import numpy as np
import pytest

from hpcdist.sgd.loop.variables import Variables

SCRIPT = """\
import os, pickle
from pathlib import Path
import numpy as np
best, best_epoch, scores, models, scratch = 0.0, 0, [], [], np.zeros(2)
{above}
for epoch in epochs():
    score = [0.5, 0.9, 0.7][epoch]
{each}
    if never:
{unrun}
if never:
{after}
"""
IS_BEST = "is_best = score > best; best = max(best, score)"
SCORES = "scores.append(score)"


def blocking(tmp_path, each, unrun="pass", after="pass", above=""):
    weights = np.zeros(3)
    variables = Variables({}, ())
    found = []

    def epochs():
        variables.watch([weights], is_inner=False)
        yield from range(3)
        found.append(variables.changes([weights], {}, set(), False, False))

    source = SCRIPT.format(
        above=above, each=indent(each, " " * 4), unrun=indent(unrun, " " * 8), after=indent(after, " " * 4)
    )
    path = tmp_path / "train.py"
    path.write_text(source)
    exec(compile(source, path, "exec"), {"__name__": "__main__", "w": weights, "epochs": epochs, "never": False})
    return {key.name for key in found[0].blocking}


@pytest.fixture(autouse=True)
def _no_check_fails(monkeypatch):
    monkeypatch.setattr("hpcdist.sgd.loop.notes.log_once", lambda _, text, key: pytest.fail(text))


@pytest.mark.parametrize(
    "call",
    [
        "with open('best', 'wb') as f: f.write(w.tobytes())",
        "Path('best').write_bytes(pickle.dumps(w))",
        "data = w.astype('f2'); bucket.upload(data)",
        "with h5py.File('best', 'w') as f: f['w'] = w",
        "torch.onnx.export(w, example, 'best')",
        "path = manager.save(epoch, w)",
        "np.savez('best', w=w, best=best)",
        "np.savetxt('best', w)",
        "os.replace('last', 'best')",
        "shutil.copy('last', 'best')",
        "Path('last').replace('best')",
    ],
)
def test_a_score_that_decides_on_writing_the_model_blocks(tmp_path, call):
    assert blocking(tmp_path, IS_BEST, "if is_best:\n" + indent(call, " " * 4)) == {"best"}


@pytest.mark.parametrize(
    "call",
    [
        "print(w, best)",
        "logger.info('%s', np.linalg.norm(w))",
        "writer.add_histogram('w', w, epoch)",
        "wandb.log({'norm': np.linalg.norm(w)})",
        "pbar.set_postfix(first=w[0])",
        "plt.plot(w); plt.savefig('w'); os.makedirs('plots')",
        "with open('log', 'a') as f: f.write(f'{w[0]} {best}')",
        "scores.append(w[0].item())",
    ],
)
def test_a_score_that_decides_on_logging_does_not_block(tmp_path, call):
    assert not blocking(tmp_path, IS_BEST, "if is_best:\n" + indent(call, " " * 4))


@pytest.mark.parametrize(
    "after",
    [
        "np.save('best', np.load(f'{np.argmax(scores)}.npy'))",
        "name = 'epoch%d' % np.argmax(scores); shutil.copy(name, 'best')",
        "path = Path(str(np.argmax(scores))); Path('best').symlink_to(path)",
        "path = Path(str(np.argmin(scores))); path.unlink()",
        "with open(str(np.argmax(scores)), 'rb') as f: model = pickle.load(f)",
        "name = str(max(scores)); np.save(name, w)",
    ],
)
def test_scores_that_choose_a_file_block(tmp_path, after):
    assert blocking(tmp_path, SCORES, after=after) == {"scores"}


@pytest.mark.parametrize("choice", ["models[np.argmax(scores)]", "max(zip(scores, models))[1]"])
def test_scores_that_choose_among_models_block(tmp_path, choice):
    each = f"{SCORES}; models.append(w.copy())"
    assert blocking(tmp_path, each, after=f"np.save('best', {choice})") == {"scores", "models"}


@pytest.mark.parametrize(
    "after",
    [
        "np.save('log', scores[np.argmax(scores)])",
        "with open('log', 'wb') as f: pickle.dump(scores, f)",
        "torch.save({'weights': w, 'curve': scores}, 'last')",
        "print(str(scores).replace(',', ''), scores.copy())",
    ],
)
def test_scores_that_are_dumped_as_a_log_do_not_block(tmp_path, after):
    assert not blocking(tmp_path, SCORES, after=after)


@pytest.mark.parametrize(
    ("each", "after", "expected"),
    [
        ("if score > best: best = score; best_epoch = epoch", "pass", {"best", "best_epoch"}),
        ("if score > best: best = score; kept = w.copy()", "print(kept)", {"best", "kept"}),
        ("if epoch: print(previous)\nprevious = score", "pass", {"previous"}),
        ("last = score", "print(last, epoch)", set()),
        ("if w.size: first = score\nif w.size and epoch: print(first)", "pass", set()),
        ("if epoch: rate = 1\nelse: rate = 2\nw += rate", "pass", set()),
    ],
)
def test_what_a_branch_assigns_is_kept_if_it_may_be_read_later(tmp_path, each, after, expected):
    assert blocking(tmp_path, each, after=after) == expected


@pytest.mark.parametrize(
    ("each", "after", "expected"),
    [
        ("best = max(best, score)", "json.dump({'best': best}, file)", {"best"}),
        ("best = np.maximum(score, best)", "print(best)", {"best"}),
        ("best = max(best, score); print(best)", "print(score)", set()),
        ("slowest = max(slowest, score)", "print(slowest)", set()),
        ("best += max(score, 0)", "print(best)", set()),
    ],
)
def test_a_best_score_that_is_reported_below_the_loop_blocks(tmp_path, each, after, expected):
    assert blocking(tmp_path, each, after=after, above="slowest = 0") == expected


def test_the_variable_of_a_generator_within_a_function_is_not_the_loops(tmp_path):
    above = "total = lambda pairs: sum(first for first, _ in pairs)"
    assert not blocking(tmp_path, "w -= total([(1, 2)])\nfor first, _ in [(1, 2)]: pass", above=above)


def test_a_lambda_in_a_branch_has_the_values_of_that_branch(tmp_path):
    each = "if score > 0.6:\n    best = score\n    rate = lambda: best\nelse:\n    rate = lambda: 1\nw -= rate()"
    assert not blocking(tmp_path, each)


@pytest.mark.parametrize(
    ("above", "rate"),
    [
        ("rate = lambda: 1 / best", "rate()"),
        ("", "sum(map(lambda each: each / best, [1]))"),
        ("def rate(each): return each / best", "sum(map(rate, [1]))"),
        ("import functools\ndef rate(each): return each / best\nbound = functools.partial(rate, 1)", "bound()"),
    ],
)
@pytest.mark.parametrize("reaches_weights", [True, False])
def test_a_variable_that_a_callback_reads_blocks_if_it_reaches_the_weights(tmp_path, above, rate, reaches_weights):
    use = f"w -= {rate}" if reaches_weights else f"print({rate})"
    assert blocking(tmp_path, f"best += 1; {use}", above=above) == ({"best"} if reaches_weights else set())


@pytest.mark.parametrize("function", ["lambda best: best", "logged"])
def test_a_callback_that_does_not_return_the_variable_does_not_block(tmp_path, function):
    above = "def logged(each):\n    scores.append(each); print(best)\n    return each"
    assert not blocking(tmp_path, f"best += 1; w -= sum(map({function}, [1]))", above=above)


@pytest.mark.parametrize(
    ("after", "blocks"),
    [
        ("np.savetxt('model', average)", True),
        ("json.dump({'w': average.tolist()}, file)", True),
        ("with h5py.File('model', 'w') as file: file['w'] = average", True),
        ("json.dump({'norm': np.linalg.norm(average)}, file)", False),
        ("np.savetxt('log', scratch); print(average)", False),
    ],
)
def test_an_average_of_the_weights_blocks_if_any_file_gets_it(tmp_path, after, blocks):
    each = "average += w + score; scratch += score"
    assert blocking(tmp_path, each, after=after, above="average = np.zeros(3)") == ({"average"} if blocks else set())


@pytest.mark.parametrize(
    ("each", "blocks"),
    [
        ("scaler.partial_fit([[score]]); w -= scaler.transform([[1]])[0]", True),
        ("scaler.partial_fit([[score]]); print(scaler.mean_)", False),
        ("scaler.fit([[score]]); w -= scaler.transform([[1]])[0]", False),
    ],
)
def test_an_estimator_that_learns_in_steps_blocks_if_it_reaches_the_weights(tmp_path, each, blocks):
    pytest.importorskip("sklearn")
    above = "from sklearn.preprocessing import StandardScaler; scaler = StandardScaler()"
    assert blocking(tmp_path, each, above=above) == ({"scaler"} if blocks else set())


def test_a_buffer_that_is_resized_and_overwritten_does_not_block(tmp_path):
    assert not blocking(tmp_path, "scratch[0] = score", after="scratch.resize_(3).fill_(1); w += scratch")


CLOSURE = """
def counter():
    calls = 0
    def rate():
        nonlocal calls
        calls += 1
        return 1 / calls
    return rate
rates = counter()
"""
SLOTS = """
class Base:
    __slots__ = "rate", "unset"
class Rates(Base):
    __slots__ = ()
rates = Rates()
rates.rate = 1.0
"""


@pytest.mark.parametrize(
    ("above", "each", "name"),
    [
        (CLOSURE, "rate = rates()", "rates"),
        (CLOSURE.replace("calls = 0", "calls = np.zeros(3)"), "rate = rates()", "rates"),
        ("rates = iter([0.3, 0.2, 0.1])\ndef draw(): return next(rates)", "rate = draw()", "rates"),
        ("all_of = {'rates': iter([0.3, 0.2, 0.1])}", "rate = next(all_of['rates'])", "all_of"),
        (SLOTS, "rates.rate /= 2; rate = rates.rate", "rates.rate"),
        ("import itertools; rates = itertools.count(1)", "rate = next(rates)", "rates"),
        ("rates = (0.9**step for step in range(9))", "rate = next(rates)", "rates"),
        ("rates = iter([0.3, 0.2, 0.1])", "rate = next(rates)", "rates"),
        ("from itertools import *; rates = cycle([0.3, 0.2])", "rate = next(rates)", "rates"),
        ("from itertools import *; rates = cycle(np.linspace(1, 2, 9).tolist())", "rate = next(rates)", "rates"),
        ("from itertools import *; rates = islice(count(1), 1, None)", "rate = next(rates)", "rates"),
        ("from itertools import *; rates = chain([0.1, 0.2], repeat(0.3))", "rate = next(rates)", "rates"),
        ("from itertools import *; rates = accumulate(repeat(0.9))", "rate = next(rates)", "rates"),
        (
            "from itertools import *\nclass args: step = 2\nrates = count(1, args.step)",
            "rate = next(rates)",
            "rates",
        ),
        ("rates = map(float, range(9))", "rate = next(rates)", "rates"),
        ("rates = enumerate(zip(range(9), range(9)))", "rate = next(rates)[0]", "rates"),
        (f"{CLOSURE}all_of = {{'rate': rates}}; del rates", "rate = all_of['rate']()", "all_of"),
    ],
)
@pytest.mark.parametrize("reaches_weights", [True, False])
def test_state_outside_of_a_dict_blocks_if_it_reaches_the_weights(tmp_path, above, each, name, reaches_weights):
    use = "w -= rate" if reaches_weights else "print(rate)"
    assert blocking(tmp_path, f"{each}; {use}", above=above) == ({name} if reaches_weights else set())


@pytest.mark.parametrize(
    "above", ["rates = islice(cycle([1, 2]), run.step, None)", "first = run.step; rates = count(first)"]
)
def test_an_iterator_that_starts_at_the_runs_step_does_not_block(tmp_path, above):
    above = f"from itertools import *\nclass run: step = 0\n{above}"
    assert not blocking(tmp_path, "w -= next(rates)", above=above)
