"""Bring the rules of a selection table that an earlier release wrote into today's form."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from hpcdist.device.paths import PEER

# No release that wrote format 1 had these algorithms, so such a table may mean a user's algorithm of the same name.
SINCE_FORMAT_2 = ("mpi", "nccl", "racks", "by_rack", "recursive_multiplying", "reproducible", "one_kernel")


def upgraded(rules: Sequence[Any], version: int, path: str) -> list[Any]:
    """Return each `Rule` of the table `path`, whose format is `version`, with today's names.

    Raises:
        ValueError: If a table of format 1 has a rule that needs format 2.
    """
    if version == 1:
        for number, rule in enumerate(rules):
            _check_format_1(rule.collective, [bracket.algorithm for bracket in rule.choose], f"{path}: rules[{number}]")
    return [msgspec.structs.replace(rule, path=PEER) if rule.path == "direct" else rule for rule in rules]


def _check_format_1(collective: str, algorithms: Sequence[str], where: str) -> None:
    if collective != "allreduce":
        raise ValueError(f"{where}: other collectives than allreduce need hpcdist_selection 2; found 1")
    for algorithm in algorithms:
        if algorithm in SINCE_FORMAT_2:
            raise ValueError(
                f"{where}: for the built-in algorithm {algorithm} you need hpcdist_selection 2; found 1. "
                "If you mean an algorithm of your own, give it another name"
            )
