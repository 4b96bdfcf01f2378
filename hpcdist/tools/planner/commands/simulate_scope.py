"""Decide which options of `hpcdist simulate` apply to a request, so that none is silently ignored.

An option that contradicts the request is an error. One that has nothing to act on gives a warning.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import click
from click.core import ParameterSource

from hpcdist.simulate.network import ECMP
from hpcdist.simulate.topology import Topology
from hpcdist.tools.planner.commands.simulate_cluster import ClusterOptions
from hpcdist.tools.planner.training_step.config import StepConfig


class GivenOptions(dict[str, str]):
    """The options that the user gave to the running command, as a mapping from parameter name to flag."""

    def __init__(self) -> None:
        context = click.get_current_context()
        for option in context.command.params:
            if option.name and context.get_parameter_source(option.name) is not ParameterSource.DEFAULT:
                negated = option.secondary_opts and not context.params[option.name]
                self[option.name] = (option.secondary_opts if negated else option.opts)[-1]

    def refuse(self, names: Iterable[str], rule: str) -> None:
        """Raise a `ValueError` with the text "FLAG `rule`" if one of the options `names` was given."""
        if flag := next((self[name] for name in names if name in self), None):
            raise ValueError(f"{flag} {rule}")

    def without_effect(self, reasons: Mapping[str, str]) -> list[str]:
        """Return a warning for each given option whose entry in `reasons` is not empty."""
        return [f"{self[name]} has no effect {why}" for name, why in reasons.items() if why and name in self]


def cluster_reasons(place: ClusterOptions, topology: Topology, random_experts: bool = False) -> dict[str, str]:
    """Return why each option of the cluster has no effect on `topology`, or an empty string if it has one."""
    no_switches = "because the job uses no links between switches" * (
        not any(len(set(tier.groups)) > 1 for tier in topology.tiers) and not (topology.tiers and topology.rails)
    )
    random = place.jitter or place.routing == ECMP or random_experts
    return {
        "routing": no_switches,
        "background": no_switches,
        "slow": "because the job uses no NIC" * (len(topology.hosts) <= topology.domain),
        "seed": "without --jitter, --routing ecmp or --ep with a --skew" * (not random),
    }


def collective_reasons(kind: str) -> dict[str, str]:
    """Return why each option has no effect on the collective `kind`."""
    return {
        "gamma": f"on {kind}, which reduces nothing" * ("reduce" not in kind),
        "protocol": f"on {kind}, which consists of sends and receives" * (kind in ("alltoall", "sendrecv")),
    }


def model_reasons(step: StepConfig, topology: Topology) -> dict[str, str]:
    """Return why each option of a training step has no effect on any layout of its model."""
    dense = "on a model without experts" * (not step.model.experts)
    return {
        "skew": dense,
        "align": dense or "without NVLink domains of several hosts" * (topology.domain == 1),
    }


def layout_reasons(step: StepConfig, topology: Topology) -> dict[str, str]:
    """Return why each option of a training step has no effect on `step`."""
    split, of_model = step.split, model_reasons(step, topology)
    alone = "with a single data-parallel replica" * (split.copies * split.sharers == 1)
    return {
        **{name: why or "without --ep" * (split.sharers == 1) for name, why in of_model.items()},
        "ep": "other than that of --dp on a model without experts" * (split.sharers > 1 and not step.model.experts),
        "tensor_overlap": "without --tp" * (split.tensor == 1),
        "shard_optimizer": alone or "with --fsdp, which already shards the optimizer state" * (split.shards > 1),
        "overlap": alone
        or "with --fsdp and no pipeline, which reduces after every layer" * (step.reshards and not step.overlap),
    }
