"""Selection tables: the fastest all-reduce algorithm for each rank count, dtype and message size.

`hpcdist sweep --tune FILE` writes a table as JSON. A plan reads it from its `selection` argument or from the file named
by the environment variable HPCDIST_SELECTION:

    {"hpcdist_selection": 1,
     "rules": [{"size": 7, "nodes": 1, "dtype": "float32",
                "choose": [{"max_bytes": 4096, "algorithm": "recursive_doubling", "segment_nbytes": 0},
                           {"max_bytes": null, "algorithm": "ring", "segment_nbytes": 262144}]}],
     "model": {"alpha": 1.2e-06, "beta": 2e-10, "gamma": 1e-10},
     "provenance": {"command": "hpcdist sweep --tune FILE", "machine": {}, "date": "2026-01-31"}}

A rule applies to exactly `size` ranks on `nodes` nodes. Its first entry with nbytes <= max_bytes is used, and null
means no limit. The optional keys "memory" ("host" or a device kind such as "cuda") and "path" ("host", "staged",
"aware" or "peer") both default to "host". If no rule applies, `auto.resolve` falls back to shared memory or to the
lowest predicted time, using the table's cost model if it has one.

A table is data: an algorithm FILE.py:FUNCTION in it is executed only if the user has allowed that name.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import filterfalse, pairwise
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from hpcdist.algorithms import check, is_allowed
from hpcdist.compat.formats import NewerFormatError, refuse_newer
from hpcdist.device.paths import AWARE, HOST, PEER, STAGED, current_name
from hpcdist.kernels.reduce import DTYPES, HOST_DTYPES
from hpcdist.simulate import cost
from hpcdist.tuning.choice import Choice, format_memory, format_nodes
from hpcdist.util import atomic_files, typed_json
from hpcdist.util.sizes import format_bytes
from hpcdist.util.text_files import parse_json, read_text

FORMAT = 1
PATHS = (HOST, STAGED, AWARE, PEER)
Natural = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class Bracket(msgspec.Struct, frozen=True):
    """One size range of a selection table: the algorithm and segment size for buffers of up to `max_bytes` bytes.

    A `max_bytes` of None means no upper limit.
    """

    max_bytes: Natural | None
    algorithm: str
    segment_nbytes: Natural | None = None

    @property
    def bound(self) -> float:
        """The largest buffer size in bytes that this size range covers, or infinity."""
        return math.inf if self.max_bytes is None else self.max_bytes


class Rule(msgspec.Struct, frozen=True):
    """One rule of a selection table: the algorithm to use for each range of buffer sizes, in ascending order.

    A rule applies to one rank count (`size`), node count, dtype, memory kind and data path.
    """

    size: Natural
    nodes: Natural
    dtype: str
    choose: Annotated[tuple[Bracket, ...], msgspec.Meta(min_length=1)]
    memory: str = HOST
    path: str = HOST

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (field name, error message) for each invalid value of this rule that type validation misses."""
        for name, value, known in (("dtype", self.dtype, DTYPES), ("path", self.path, PATHS)):
            if value not in known:
                yield name, f"expected one of {', '.join(known)}; found {value!r}"
        if self.path == HOST != self.memory:  # no buffer would ever match the rule
            yield (
                "memory",
                f"expected host, or a device kind with the path staged, aware or peer; found {self.memory!r}",
            )
        if not all(low.bound < high.bound for low, high in pairwise(self.choose)):
            yield "choose", "expected max_bytes in ascending order, with null only in the last entry"
        for number, bracket in enumerate(self.choose):
            try:
                if is_allowed(bracket.algorithm):
                    check(bracket.algorithm)
            except ValueError as error:
                yield f"choose[{number}].algorithm", str(error)


@dataclass(frozen=True)
class Selection:
    """A selection table, which tells `algorithm="auto"` the all-reduce algorithm to use in each case.

    Attributes:
        rules: One rule per rank count, node count, dtype, memory kind and data path.
        model: Cost model for the cases that no rule covers, or None for the default model.
        provenance: Free-form description of the sweeps that produced the table.
        path: The table's file name, for use in messages.
        blocked: The FILE.py:FUNCTION algorithms in the table that the user has not allowed. "auto" refuses them.
    """

    rules: tuple[Rule, ...]
    model: cost.Model | None = None
    provenance: dict[str, Any] = field(default_factory=dict)
    path: str = "the selection table"
    blocked: frozenset[str] = frozenset()

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> Selection:
        """Read a selection table from a JSON file.

        Args:
            path: A file written by `hpcdist sweep --tune`, `hpcdist merge --tune` or `write`.

        Returns:
            The validated table.

        Raises:
            OSError: If the file cannot be read.
            ValueError: If the file is not a valid table. The message names the file, the key and the expected value.
        """
        try:
            return _parsed(parse_json(read_text(Path(path)), path), str(path))
        except NewerFormatError:
            raise
        except ValueError as error:
            advice = "" if str(error).endswith("?") else "; create a valid table with hpcdist sweep --tune"
            raise ValueError(f"{str(error).rstrip('.')}{advice}") from None

    def write(self, path: Path) -> None:
        """Write the table atomically to the JSON file `path`, in the format that `load` reads."""
        model = self.model.as_dict() if self.model else None
        document = msgspec.to_builtins(_Document(1, self.rules, model, self.provenance))
        atomic_files.write_text(path, typed_json.text(document))

    def choose(
        self, size: int, nodes: int, dtype: str, nbytes: int, memory: str = HOST, path: str = HOST
    ) -> Choice | None:
        """Look up the algorithm for one all-reduce.

        Rank count, node count, memory and path must match a rule exactly. A rule for `dtype` is preferred, followed by
        one for a dtype of the same width, which causes the same traffic.

        Args:
            size: Number of ranks.
            nodes: Number of nodes.
            dtype: Name of the element type.
            nbytes: Buffer size in bytes.
            memory: "host", or the kind of device that holds the buffer.
            path: Data path: "host", or for GPU buffers "staged", "aware" or "peer".

        Returns:
            The choice from the first size range that covers `nbytes`, or None if no rule applies.
        """
        for rule in self._rules_for(size, nodes, dtype, memory, path):
            for bracket in rule.choose:
                if nbytes <= bracket.bound:
                    return Choice(bracket.algorithm, bracket.segment_nbytes, self._why(rule, bracket, dtype))
        return None

    def limits(self, size: int, nodes: int, dtype: str) -> list[int]:
        """Return the sizes in bytes above which `choose` may give another answer for buffers in host memory."""
        rules = self._rules_for(size, nodes, dtype, HOST, HOST)
        return [bracket.max_bytes for rule in rules for bracket in rule.choose if bracket.max_bytes is not None]

    def _rules_for(self, size: int, nodes: int, dtype: str, memory: str, path: str) -> list[Rule]:
        width, wanted = HOST_DTYPES[dtype].itemsize, (size, nodes, memory, path)
        alike = [rule for rule in self.rules if (rule.size, rule.nodes, rule.memory, rule.path) == wanted]
        return sorted(
            (rule for rule in alike if rule.dtype == dtype or DTYPES[rule.dtype].itemsize == width),
            key=lambda rule: rule.dtype != dtype,
        )

    def _why(self, rule: Rule, bracket: Bracket, dtype: str) -> str:
        sizes = "of any size" if bracket.max_bytes is None else f"up to {format_bytes(bracket.max_bytes)}"
        stand_in = "" if rule.dtype == dtype else f", of the same width as {dtype},"
        where, memory = f"{rule.size} ranks on {format_nodes(rule.nodes)}", format_memory(rule.memory, rule.path)
        return f"{self.path} selects it for {where} and {rule.dtype}{stand_in} buffers {sizes}{memory}"


# --- reading ---


class _Header(msgspec.Struct):
    """Schema of just the format version of a selection table. It is read first, because newer formats may differ."""

    hpcdist_selection: Any = None


class _Document(msgspec.Struct):
    """The JSON schema of a selection table."""

    hpcdist_selection: Literal[1]
    rules: tuple[Rule, ...]
    model: dict[str, Any] | None = None
    provenance: dict[str, Any] | None = None


def parse_model(fields: Any, where: str) -> cost.Model:
    """Validate `fields`, the "model" entry of a selection table or sweep result, and return it as a cost model.

    `where` names the file in error messages.

    Raises:
        ValueError: If a parameter is unknown or invalid.
    """
    typed_json.convert_exactly(fields, cost.Model, f"{where}: model")
    try:
        return cost.Model.from_dict(fields)
    except ValueError as error:
        raise ValueError(f"{where}: model: {error}") from None


def _parsed(content: Any, path: str) -> Selection:
    refuse_newer(typed_json.convert(content, _Header, path).hpcdist_selection, FORMAT, path)
    document = typed_json.convert_exactly(content, _Document, path)
    rules = tuple(msgspec.structs.replace(rule, path=current_name(rule.path, warn=False)) for rule in document.rules)
    for number, rule in enumerate(rules):
        for place, problem in rule.problems():
            raise ValueError(f"{path}: rules[{number}].{place}: {problem}")
    model = None if document.model is None else parse_model(document.model, path)
    names = {bracket.algorithm for rule in rules for bracket in rule.choose}
    return Selection(rules, model, document.provenance or {}, path, frozenset(filterfalse(is_allowed, names)))
