"""Write Open MPI's dynamic rules file, in the classic text format (up to release 5) or as JSON (6.0 and newer).

Open MPI's 6.0 branch still reads the classic format, but takes a communicator size as a range's end, not its start.

The classic format is a list of numbers, with comments after "#". It starts with the number of collectives. Each
collective has its ID (2 for MPI_Allreduce) and the number of communicator sizes. Each communicator size is followed by
its number of rules. A rule consists of the starting message size in bytes, the algorithm, a fan-out and a segment size.
An entry applies up to the next communicator size or message size in the file. Algorithm 0 is the library's own choice,
and is written for the communicator sizes that were not measured.

In the JSON format, the first matching rule applies and the library chooses if none matches. Ranges that use the
library's own choice are therefore omitted.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from hpcdist.collectives.choose.table import Bracket
from hpcdist.sweep.export.table import AUTO, Table, TuningFormat, shell_path, spans

ALLREDUCE = 2
ALGORITHMS = {
    AUTO: 0,
    "basic_linear": 1,
    "nonoverlapping": 2,
    "recursive_doubling": 3,
    "ring": 4,
    "segmented_ring": 5,
    "rabenseifner": 6,
    "allgather_reduce": 7,
}
OWN_CHOICE = (Bracket(None, AUTO),)
VERSION = 3  # version of the JSON rules format


def write(table: Table, base: Path | None = None) -> str:
    """Return the text of an Open MPI dynamic rules file for `table`, in the classic format. `base` is ignored."""
    rules = _fenced(table)
    lines = ["1  # collective", f"{ALLREDUCE}  # MPI_Allreduce", f"{len(rules)}  # communicator sizes"]
    for ranks, brackets in rules.items():
        lines += [f"{ranks}  # ranks and more", f"{len(brackets)}  # rules", *_lines(brackets)]
    return "\n".join(lines) + "\n"


def _fenced(table: Table) -> Table:
    """Return `table` with extra entries that restore Open MPI's default choice for unmeasured rank counts.

    Without them, Open MPI would apply the rules of a rank count to larger communicators too.
    """
    rules: Table = {0: OWN_CHOICE}
    for ranks, brackets in sorted(table.items()):
        rules[ranks] = brackets
        rules[ranks + 1] = OWN_CHOICE  # overwritten if that rank count was measured too
    return rules


def _lines(brackets: Sequence[Bracket]) -> Iterator[str]:
    for start, bracket in spans(brackets):
        segment = bracket.segment_nbytes or 0
        yield f"{start} {ALGORITHMS[bracket.algorithm]} 0 {segment}  # from {start} bytes: {bracket.algorithm}"


def use(path: Path) -> list[str]:
    """Return the shell lines that make Open MPI use the rules file at `path`.

    They also raise the priority of the "tuned" component. Otherwise the "han" component takes over on several nodes.
    """
    return [
        "export OMPI_MCA_coll_tuned_use_dynamic_rules=1",
        f"export OMPI_MCA_coll_tuned_dynamic_rules_filename={shell_path(path)}",
        "export OMPI_MCA_coll_tuned_priority=100",
    ]


def write_json(table: Table, base: Path | None = None) -> str:
    """Return the text of an Open MPI dynamic rules file for `table`, in the JSON format. `base` is ignored."""
    rules = [
        {"comm_size_min": ranks, "comm_size_max": ranks, "rules": list(_rules(brackets))}
        for ranks, brackets in sorted(table.items())
    ]
    document = {"rule_file_version": VERSION, "module": "tuned", "collectives": {"allreduce": rules}}
    return json.dumps(document, indent=1) + "\n"


def _rules(brackets: Sequence[Bracket]) -> Iterator[dict[str, Any]]:
    for start, bracket in spans(brackets):
        last = "inf" if bracket.max_bytes is None else bracket.max_bytes
        if bracket.algorithm != AUTO:
            rule = {"msg_size_min": start, "msg_size_max": last, "alg": bracket.algorithm}
            yield rule | ({"seg_size": bracket.segment_nbytes} if bracket.segment_nbytes else {})


CLASSIC, JSON = (TuningFormat("Open MPI", ALGORITHMS, form, use) for form in (write, write_json))
