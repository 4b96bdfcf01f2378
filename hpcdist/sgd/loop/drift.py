"""Find out whether ranks that should train one model have different weights."""

from __future__ import annotations

import ast
import gc
import json
import re
import sys
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from hpcdist.checkpoint.finite import memory_of
from hpcdist.checkpoint.nested import is_tensor
from hpcdist.checkpoint.shards import PIPELINES
from hpcdist.checkpoint.state_dicts import OUTLINE
from hpcdist.sgd.loop.flow import object_of
from hpcdist.sgd.loop.frames import running_frames
from hpcdist.sgd.loop.notes import diagnostic
from hpcdist.sgd.loop.parts import Part
from hpcdist.sgd.loop.syntax import nodes_of
from hpcdist.sgd.optimizer import DistributedOptimizer

# Outside a module, only its name shows that an array holds BatchNorm's statistics or a codec's residual.
PER_RANK = re.compile(r"(^|[/._])((running|moving)_(mean|var)|batch_stats/|residuals?($|/))")
MODEL = re.compile(r"(^|/)(model|params|parameters|weights)($|/)")
USUAL_CAUSE = (
    "Usually the initial weights were not broadcast, a gradient is not all-reduced, or the ranks' learning rates differ"
)
WITH_EXPERTS = (
    "With sharded experts, wrap the model in DDP, clip with hpcdist.adapters.torch_experts.clip_grad_norm_, and use "
    "no GradScaler"
)


class Drift(NamedTuple):
    """A message about parts that differ between the ranks, and those of them that are certainly the model."""

    text: str = ""
    models: Sequence[str] = ()


def is_listed(name: str, may_differ: Collection[str]) -> bool:
    """Return whether `may_differ` has a part, or the container that it was given in."""
    return name in may_differ or name.partition("/")[0] in may_differ


class Comparison(NamedTuple):
    """The ranks' arrays, by their names in the checkpoint.

    Attributes:
        arrays: Those of rank 0.
        differing: The names of those that differ between the ranks.
        at_start: Of those that did before the first step.
        constant: Of the differing ones that rank 0 has not changed, such as its share of the data.
        unlike: Of those that have another shape on any rank, or that it lacks.
    """

    arrays: Mapping[str, Any]
    differing: set[str]
    at_start: set[str]
    constant: set[str]
    unlike: set[str]


@diagnostic("whether the ranks have drifted apart", Drift)
def drift_of(parts: Mapping[str, Part], may_differ: Collection[str], comparison: Comparison) -> Drift:
    """Name the parts whose weights differ, unless they are a pipeline's stages.

    A plain array could also be a rank's own sum or hidden state. It counts as the model if a PyTorch optimizer trains
    it, or the loop only subtracts products from it, as in `b -= rate * gradient`. Without a module or a
    `DistributedOptimizer`, it also does if its name says so, it has differed from the start, or all other arrays
    differ too.
    """
    arrays, differing, at_start, constant, unlike = comparison
    if not differing - {OUTLINE}:
        return Drift()
    owners: dict[str, str] = {}  # the part of each array that should be equal
    for name, part in parts.items():
        paths = [path for path in arrays if f"{path}/".startswith(f"{name}/")]
        paths = [path for path in paths if part.is_module or path not in constant]
        paths = [path for path in paths if part.is_replicated(path[len(name) + 1 :])]
        is_stage = part.is_module and any(path in unlike for path in paths)
        for path in () if is_stage or is_listed(name, may_differ) else paths:
            if path not in unlike and _is_floating(arrays[path]) and not PER_RANK.search(path):
                owners[path] = name
    drifted = [path for path in owners if path in differing]
    if not drifted or _has_pipeline():
        return Drift()
    models = {name for name, part in parts.items() if part.is_module or isinstance(part.given, DistributedOptimizer)}
    if not models:
        is_all = len(drifted) == len(owners)
        models = {owners[path] for path in drifted if is_all or path in at_start or MODEL.search(path)}
    groups = (group for part in parts.values() for group in getattr(part.given, "param_groups", ()))
    trained = {memory_of(parameter) for group in groups for parameter in group["params"]}
    models |= {owners[path] for path in drifted if is_tensor(arrays[path]) and memory_of(arrays[path]) in trained}
    examples = {owners[path]: path for path in reversed(drifted)}
    models |= {name for name in examples if _is_descending(parts[name].given)}
    listed = ", ".join(name if name == path else f"{name} (such as {path})" for name, path in sorted(examples.items()))
    cause = WITH_EXPERTS if any(parts[name].has_experts for name in examples) else USUAL_CAUSE
    return Drift(
        f"the ranks have drifted apart in {listed}. {cause}. If they differ on purpose, as in local SGD or an "
        f"ensemble, add this to the arguments of Run:\n    may_differ={json.dumps(sorted({*may_differ, *examples}))}",
        sorted(models & examples.keys()),
    )


def _is_descending(part: Any) -> bool:
    """Return whether the running functions change a part in their loops only as `b -= rate * gradient` does."""
    are_steps = []
    for code, variables in running_frames().items():
        for node in (each for loop in nodes_of(code) if isinstance(loop, ast.For) for each in ast.walk(loop)):
            targets = [node.target] if isinstance(node, ast.AugAssign) else getattr(node, "targets", [])
            if any(object_of(each, code, variables) is part for each in targets):
                are_steps.append(_is_step(node))
    return bool(are_steps) and all(are_steps)


def _is_step(node: ast.AST) -> bool:
    match node:
        case ast.AugAssign(op=ast.Sub(), value=ast.BinOp(op=ast.Mult() | ast.Div())):
            return True
    return False


def _has_pipeline() -> bool:
    """Return whether this process has a pipeline stage. PyTorch keeps no list of its own, so this search is slow."""
    gc.collect()
    module = sys.modules.get("torch.distributed.pipelining.stage")
    stage = getattr(module, "_PipelineStageBase", None)
    return bool(PIPELINES) or (stage is not None and any(stage in type(each).__mro__ for each in gc.get_objects()))


def _is_floating(array: Any) -> bool:
    dtype = getattr(array, "dtype", "")
    name = str(getattr(dtype, "name", dtype))  # this also covers bfloat16, and PyTorch's dtypes
    return "float" in name or "complex" in name
