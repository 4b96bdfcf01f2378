"""A plain single-process PyTorch loop. From hpcdist it takes only the seeds, and the choices of `noise-scale`.

It has the differences that hpcdist must warn of, so that such a run is compared too: it ties no parameters by memory,
and trains only the module's parameters that need a gradient at the start.
"""

import copy
import itertools
import math

import numpy as np
import torch
from torch.utils._pytree import tree_map

from hpcdist.util.user_code import seed_generators
from soak.generated_runs.schedules import rate_and_batch
from soak.generated_runs.tasks import PADDED_KINDS, TOKEN_KINDS


def exists(case, config):
    """Return whether one process can compute this run, with the same precision and order of random draws."""
    is_ours = config.codec or config.preset or config.precision != "float32"
    return not (is_ours or (config.pp > 1 and "dropout" in case.task.traits))


def renorms_padding(task):
    """Return whether the embedding of the padding changes, which happens only in the pieces that have some."""
    return "max_norm" in task.traits and task.kind in PADDED_KINDS


def depends_on_split(task):
    return renorms_padding(task) or bool({"batch_norm", "dropout", "extra_state", "toggled"} & {*task.traits})


def build(task, seed):
    seed_generators(0)
    data = task.data()
    seed_generators(seed)
    module = task.model()
    for parameter in module.parameters():
        parameter.data = parameter.data.clone()
    return module, data


def _as_real(values):
    """View complex numbers as pairs of real ones, as torch.optim does, but keep the number of axes."""
    return torch.view_as_real(values).flatten(-2) if values.is_complex() else values


class LayerWise(torch.optim.Optimizer):
    """LARS, or LAMB if `betas` are given, as in their papers. Vectors get no trust ratio."""

    def __init__(self, groups, **defaults):
        super().__init__(groups, defaults)

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for w in (each for each in group["params"] if each.grad is not None):
                update = self._lamb if "betas" in group else self._lars
                update(_as_real(w), _as_real(w.grad), self.state[w], group)

    def _lars(self, w, g, state, group):
        decay, has_ratio = group["weight_decay"], w.ndim > 1 and w.any() and g.any()
        ratio = 0.02 * w.norm() / (g.norm() + decay * w.norm()) if has_ratio else 1
        state["v"] = group["momentum"] * state.get("v", 0) + group["lr"] * ratio * (g + decay * w)
        w -= state["v"]

    def _lamb(self, w, g, state, group):
        (one, two), t = group["betas"], state.get("t", 0) + 1
        m, v = one * state.get("m", 0) + (1 - one) * g, two * state.get("v", 0) + (1 - two) * g * g
        state.update(t=t, m=m, v=v)
        r = m / (1 - one**t) / ((v / (1 - two**t)).sqrt() + group["eps"]) + group["weight_decay"] * w
        w -= group["lr"] * (w.norm() / r.norm() if w.ndim > 1 and w.any() and r.any() else 1) * r


def optimizer_of(module, config):
    trained = [each for each in module.parameters() if each.requires_grad]
    groups = [
        {"params": [each for each in trained if each.ndim > 1], "weight_decay": config.weight_decay},
        {"params": [each for each in trained if each.ndim < 2], "weight_decay": 0.0},
    ]

    def given(value, default):
        return default if value < 0 else value

    if config.optimizer in ("adam", "adamw", "lamb"):
        betas = given(config.momentum, 0.9), given(config.beta2, 0.999)
        kind = {"adam": torch.optim.Adam, "adamw": torch.optim.AdamW, "lamb": LayerWise}[config.optimizer]
        return kind(groups, betas=betas, eps=config.epsilon)
    if config.optimizer == "rmsprop":
        alpha, momentum = given(config.beta2, 0.99), given(config.momentum, 0.0)
        return torch.optim.RMSprop(groups, alpha=alpha, eps=config.epsilon, momentum=momentum)
    momentum = given(config.momentum, 0.0 if config.optimizer == "sgd" else 0.9)
    if config.optimizer == "lars":
        return LayerWise(groups, momentum=momentum)
    return torch.optim.SGD(groups, momentum=momentum, nesterov=config.optimizer == "nesterov")


def pieces(samples, count, least):
    """Cut samples into `count` near-equal pieces, or fewer at the end if a piece needs `least` samples."""
    used = count if least == 1 else max(1, min(count, len(samples) // least))
    ends = [len(samples) * number // used for number in range(used + 1)]
    return [[]] * (count - used) + [samples[start:stop] for start, stop in itertools.pairwise(ends)]


def untrained_state(module):
    parameters = {name for name, _ in module.named_parameters(remove_duplicate=False)}
    return copy.deepcopy({key: each for key, each in module.state_dict().items() if key not in parameters})


def shards_and_parts(case, config):
    """Return the numbers of shards of a batch and of micro-batches of a shard, if they matter, and otherwise ones."""
    if not depends_on_split(case.task):
        return 1, 1
    return case.ranks // config.pp - (config.shadow and case.ranks > 1), config.parts


def step(case, config, module, samples, number):
    """Accumulate the gradient of a batch, and return its mean loss.

    A module with BatchNorm, dropout or other state gets the batch in the same pieces as the ranks, and keeps the
    buffers of the last rank. Any other module gets the whole batch at once.
    """
    shards, parts = shards_and_parts(case, config)
    least = 2 if "batch_norm" in case.task.traits and case.task.kind not in TOKEN_KINDS else 1
    before, total, count = untrained_state(module), 0.0, 0.0
    for rank, shard in enumerate(pieces(samples, shards, least)):
        module.load_state_dict(before, strict=False)
        for micro_batch, piece in enumerate(pieces(shard, parts, least)):
            if piece:
                seed_generators(config.seed, number, rank, micro_batch)
                _, loss, weight = case.task.run(module, piece)
                loss.backward()
                total, count = total + loss.item(), count + weight
    for each in module.parameters():
        if each.grad is not None:
            each.grad /= count or 1
    return total / (count or 1)


def evaluate(task, module, samples, batch):
    """Return the mean loss and the task's metric. Autograd stays on, for modules that take derivatives."""
    found = [task.run(module.eval(), samples[start : start + batch]) for start in range(0, len(samples), batch)]
    module.train()
    outputs = tree_map(lambda values: values.detach().cpu(), [output for output, _, _ in found])
    loss = sum(each[1].item() for each in found) / (sum(each[2] for each in found) or 1)
    return loss, task.expected_metric(outputs, samples)


def train(case, config, log):
    """Return the module after the steps of `log`, its training losses, and the losses of its evaluations."""
    module, (training, *evaluated) = build(case.task, config.seed)
    module.to(config.device)
    optimizer, losses, scores = optimizer_of(module, config), [], []
    trained = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    dropped = len(training) % config.batch if config.drop_last else 0
    total = config.epochs * (len(training) - dropped)
    micro_batch = math.ceil(config.batch / math.prod(shards_and_parts(case, config)))
    test_batch = micro_batch if renorms_padding(case.task) else config.batch
    seen = 0
    for epoch, rows in itertools.groupby(log, lambda row: row.epoch - 1):
        order = np.random.default_rng([config.seed, epoch]).permutation(len(training)).tolist()
        for row in rows:
            rate, batch = rate_and_batch(config, row, seen, total)
            assert math.isclose(row.learning_rate, rate, rel_tol=1e-6), f"{row} should have the rate {rate}"
            assert row.batch == min(batch, len(order) - dropped), f"{row} should have a batch of up to {batch}"
            seen += row.batch
            samples = []
            for _ in range(row.batch):
                seed_generators(config.seed, b"train", epoch, order[0])
                samples.append(training[order.pop(0)])
            optimizer.zero_grad()
            losses.append(step(case, config, module, samples, row.step - 1))
            if config.clip:
                torch.nn.utils.clip_grad_norm_(trained, config.clip, foreach=False)  # for conjugate views
            for group in optimizer.param_groups:
                group["lr"] = rate
                if config.policy == "one-cycle" and config.momentum < 0:
                    momentum = 0.95 - 0.1 * rate / config.learning_rate
                    group |= {"betas": (momentum, group["betas"][1])} if "betas" in group else {"momentum": momentum}
            optimizer.step()
        assert len(order) == dropped, "an epoch has other samples"
        scores += [evaluate(case.task, module, each, test_batch)[0] for each in evaluated]
    return module.cpu(), losses, scores
