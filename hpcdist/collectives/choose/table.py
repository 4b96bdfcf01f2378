"""Selection tables: the fastest algorithm for each collective, rank count, dtype and message size.

`hpcdist sweep --tune FILE` writes a table as JSON. A plan reads it from its `selection` argument or from the file named
by the environment variable HPCDIST_SELECTION:

    {"hpcdist_selection": 2,
     "rules": [{"collective": "allreduce", "size": 7, "nodes": 1, "dtype": "float32",
                "choose": [{"max_bytes": 4096, "algorithm": "recursive_doubling", "segment_nbytes": 0},
                           {"max_bytes": null, "algorithm": "ring", "segment_nbytes": 262144}]}],
     "model": {"alpha": 1.2e-06, "beta": 2e-10, "gamma": 1e-10},
     "provenance": {"command": "hpcdist sweep --tune FILE", "machine": {}, "date": "2026-01-31"}}

A rule applies to `size` ranks on `nodes` nodes. `decide` may carry it to nearby counts at the same level.
Its first entry with nbytes <= max_bytes is used, and null means no limit. The algorithm "mpi" is the MPI library's own
collective, and "nccl" is NCCL's all-reduce.
"collective" defaults to "allreduce". The optional keys "memory" ("host" or a device kind such as "cuda") and "path"
("host", "staged", "aware" or "peer") both default to "host". If no rule applies, "auto" chooses as without a table,
but uses the table's cost model if that was fitted at the same level.

A table is data: an algorithm FILE.py:FUNCTION in it is executed only if the user has allowed that file and
function. A sweep writes FILE as an absolute path. A relative one is looked up in the working directory, and then in the
directory of the table.

A rule applies to its collective, memory kind and data path, and to dtypes of the same width. "auto" takes the first of
these that exists:

1. The rule for exactly the job's numbers of ranks and nodes.
2. The nearest rule within a factor of 2 that has the same placement: one node, one rank per node, or several ranks on
   several nodes.
3. A rule for one rank per node, applied between the nodes as "shared:ALGORITHM".
4. The table's cost model.

Only the first was measured on the job's ranks, so "auto" skips the others if they look worse than its usual choice.
"sparing", "shadowed", "one_kernel" and custom algorithms need an exact rule. On one node, arrays from `hpcdist.empty`
keep their zero-copy all-reduce, which a sweep does not measure.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from fractions import Fraction
from itertools import filterfalse, pairwise
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from hpcdist import algorithms
from hpcdist.algorithms import BY_COLLECTIVE, SHARED, check, custom, is_allowed
from hpcdist.algorithms.table import Trait, family_of, names
from hpcdist.collectives.choose import migration
from hpcdist.collectives.choose.choice import LIBRARIES, LIBRARY, Choice, ChoiceSource, format_memory, format_nodes
from hpcdist.device.paths import AWARE, HOST, PEER, STAGED
from hpcdist.kernels.reduce import DTYPES, HOST_DTYPES
from hpcdist.schedule import cost
from hpcdist.util import atomic_files, typed_json
from hpcdist.util.formats import NewerFormatError, refuse_newer
from hpcdist.util.paths import named_file
from hpcdist.util.sizes import format_bytes
from hpcdist.util.text_files import parse_json, read_text

FORMAT = 2
ALLREDUCE = "allreduce"
COLLECTIVES = (ALLREDUCE, "reduce_scatter", "allgather", "bcast", "reduce", "gather", "scatter", "alltoall")
REDUCING = (ALLREDUCE, "reduce_scatter", "reduce")
NEARBY = 2  # the largest factor by which the ranks, and the nodes, of a job may differ from those of its rule
PATHS = (HOST, STAGED, AWARE, PEER)
Natural = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


def _algorithms_of(collective: str) -> tuple[str, ...]:
    """Return the algorithms of a collective other than all-reduce, or their families if they have parameters."""
    if collective in BY_COLLECTIVE:
        return (*BY_COLLECTIVE[collective], SHARED, LIBRARY)
    return names(Trait.SHARDS)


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

    A rule is for one collective, rank count (`size`), node count, dtype, memory kind and data path.
    """

    size: Natural
    nodes: Natural
    dtype: str
    choose: Annotated[tuple[Bracket, ...], msgspec.Meta(min_length=1)]
    memory: str = HOST
    path: str = HOST
    collective: str = ALLREDUCE

    def distance(self, size: int, nodes: int) -> Fraction | None:
        """Return the product of the factors by which ranks and nodes differ from the rule's, or None if too far.

        One rank is never near several ranks, nor one node near several nodes.
        """
        product = Fraction(1)
        for low, high in (sorted((self.size, size)), sorted((self.nodes, nodes))):
            if low != high:
                if low <= 1 or high > NEARBY * low:
                    return None
                product *= Fraction(high, low)
        return product

    def has_level(self, size: int, nodes: int) -> bool:
        """Return whether ranks share a node both in this rule and in a job, or in neither."""
        return (self.size > self.nodes) == (size > nodes)

    def exists_for_any_ranks(self, algorithm: str) -> bool:
        """Return whether one of this rule's algorithms can run on any number of ranks."""
        return self.collective != ALLREDUCE or Trait.ANY_RANKS in family_of(algorithm).traits

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (field name, error message) for each invalid value of this rule that type validation misses."""
        for name, valid in (("collective", COLLECTIVES), ("dtype", DTYPES), ("path", PATHS)):
            if (value := getattr(self, name)) not in valid:
                yield name, f"expected one of {', '.join(valid)}; found {value!r}"
        if self.path == HOST and self.memory != HOST:  # no buffer would ever match the rule
            expected = "host, or a device kind with the path staged, aware or peer"
            yield "memory", f"expected {expected}; found {self.memory!r}"
        if not all(low.bound < high.bound for low, high in pairwise(self.choose)):
            yield "choose", "expected max_bytes in ascending order, with null only in the last entry"
        for number, bracket in enumerate(self.choose):
            try:
                self._check(bracket.algorithm)
            except ValueError as error:
                yield f"choose[{number}].algorithm", str(error)

    def _check(self, algorithm: str) -> None:
        if self.collective == ALLREDUCE:
            if algorithm not in LIBRARIES and is_allowed(algorithm):
                check(algorithm)
        elif self.collective not in BY_COLLECTIVE and Trait.USES_RACKS in family_of(algorithm).traits:
            algorithms.for_collective(self.collective, algorithm, 1)
        elif algorithm not in (valid := _algorithms_of(self.collective)):
            raise ValueError(
                f"{self.collective} on {self.size} ranks has no algorithm {algorithm!r}; choose from {', '.join(valid)}"
            )


@dataclass(frozen=True)
class Selection:
    """A selection table, which tells `algorithm="auto"` the algorithm to use in each case.

    Attributes:
        rules: One rule per collective, rank count, node count, dtype, memory kind and data path.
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
            return _parsed(parse_json(read_text(named_file(path)), path), str(path))
        except NewerFormatError:
            raise
        except ValueError as error:
            advice = "" if str(error).endswith("?") else "; create a valid table with hpcdist sweep --tune"
            raise ValueError(f"{str(error).rstrip('.')}{advice}") from None

    def write(self, path: Path) -> None:
        """Write the table atomically to the JSON file `path`, in the format that `load` reads."""
        model = self.model.as_dict() if self.model else None
        document = msgspec.to_builtins(_Document(2, self.rules, model, self.provenance))
        atomic_files.write_text(path, typed_json.text(document))

    def choose(
        self,
        size: int,
        nodes: int,
        dtype: str,
        nbytes: int,
        memory: str = HOST,
        path: str = HOST,
        *,
        collective: str = ALLREDUCE,
    ) -> Choice | None:
        """Look up the algorithm for one call.

        Collective, memory and path must match a rule exactly. If no rule has this rank count and node count, the
        nearest one within the factor `NEARBY` and at the same level is used whose algorithm suits `size` ranks.
        A rule for `dtype` is preferred, followed by one for a dtype of the same width, which causes the same traffic.
        A collective that does not reduce can use the rule of any dtype.

        Args:
            size: Number of ranks.
            nodes: Number of nodes.
            dtype: Name of the element type.
            nbytes: Size of the collective's whole array in bytes.
            memory: "host", or the kind of device that holds the buffer.
            path: Data path: "host", or for GPU buffers "staged", "aware" or "peer".
            collective: Name of the collective.

        Returns:
            The choice from the first size range that covers `nbytes`, or None if no rule applies.
        """
        for rule in self._rules_for(collective, size, nodes, dtype, memory, path):
            bracket = next((bracket for bracket in rule.choose if nbytes <= bracket.bound), None)
            if bracket is None:
                continue
            why = self._why(rule, bracket, dtype)
            if (rule.size, rule.nodes) == (size, nodes):
                return Choice(bracket.algorithm, bracket.segment_nbytes, why, ChoiceSource.EXACT_RULE, self.model)
            if self._carries_over(rule, bracket.algorithm, size, nodes):
                why += f", the nearest usable rule to {size} ranks on {format_nodes(nodes)}"
                return Choice(bracket.algorithm, bracket.segment_nbytes, why, ChoiceSource.NEARBY_RULE)
        return None

    def why_none(self, size: int, nodes: int, dtype: str, memory: str, path: str, collective: str) -> str:
        """Return the note for a call for which `choose` has no answer."""
        case = f"{_format_case(collective, size, nodes, dtype)}{format_memory(memory, path)}"
        rules = self._rules_for(collective, size, nodes, dtype, memory, path)
        if ends := [rule.choose[-1].bound for rule in rules if (rule.size, rule.nodes) == (size, nodes)]:
            case += f" above {format_bytes(max(ends))}"
        return f"{self.path} has no rule for {case}"

    def model_for(self, nodes: int) -> cost.Model | None:
        """Return the cost model, unless it was fitted only within a node and is needed between nodes, or the reverse.

        The model is that of the sweep with the most ranks.
        """
        if not self.has_levels:
            return self.model
        largest = max(self.rules, key=lambda rule: (rule.size, rule.nodes))
        if nodes > 1:
            return self.model if largest.nodes > 1 else None
        return self.model if largest.size > largest.nodes else None

    @property
    def has_levels(self) -> bool:
        """Whether the table holds only where it was measured. A cost model without rules describes any network."""
        return bool(self.rules)

    def names(self, algorithm: str) -> bool:
        """Return whether any rule selects `algorithm`."""
        return any(bracket.algorithm == algorithm for rule in self.rules for bracket in rule.choose)

    def limits(self, size: int, nodes: int, dtype: str, *, collective: str = ALLREDUCE) -> list[int]:
        """Return the sizes in bytes above which `choose` may give another answer for buffers in host memory."""
        rules = self._rules_for(collective, size, nodes, dtype, HOST, HOST)
        return [bracket.max_bytes for rule in rules for bracket in rule.choose if bracket.max_bytes is not None]

    def _rules_for(self, collective: str, size: int, nodes: int, dtype: str, memory: str, path: str) -> list[Rule]:
        """Return the rules that may apply, best first. Of two that are equally near, the one with more ranks leads."""

        def preference(rule: Rule) -> tuple[Any, ...]:
            has_other_width = not _have_same_width(rule.dtype, dtype)
            return rule.distance(size, nodes), rule.dtype != dtype, has_other_width, -rule.size, -rule.nodes

        usable = []
        for rule in self.rules:
            if (rule.collective, rule.memory, rule.path) != (collective, memory, path):
                continue
            suits_dtype = _have_same_width(rule.dtype, dtype) or collective not in REDUCING
            if suits_dtype and rule.distance(size, nodes):
                usable.append(rule)
        usable.sort(key=preference)
        exact = [rule for rule in usable if (rule.size, rule.nodes) == (size, nodes)]
        return exact or usable

    def _carries_over(self, rule: Rule, algorithm: str, size: int, nodes: int) -> bool:
        """Return whether an algorithm of `rule` is a candidate for other numbers of ranks and nodes."""
        leaves_power_of_two = rule.size.bit_count() == 1 and size.bit_count() > 1
        if algorithm == LIBRARY and nodes > 1 and leaves_power_of_two:
            return False  # libraries fold the ranks beyond a power of two onto the others, which doubles their traffic
        return rule.has_level(size, nodes) and rule.exists_for_any_ranks(algorithm)

    def _why(self, rule: Rule, bracket: Bracket, dtype: str) -> str:
        if bracket.max_bytes is not None:
            sizes = f"up to {format_bytes(bracket.max_bytes)}"
        elif len(rule.choose) > 1:
            sizes = f"above {format_bytes(rule.choose[-2].bound)}"
        else:
            sizes = "of any size"
        relation = "of the same width as" if _have_same_width(rule.dtype, dtype) else "in place of"
        stand_in = "" if rule.dtype == dtype else f", {relation} {dtype},"
        case = _format_case(rule.collective, rule.size, rule.nodes, rule.dtype)
        memory = format_memory(rule.memory, rule.path)
        return f"{self.path} selects it for {case}{stand_in} buffers {sizes}{memory}"


def _format_case(collective: str, size: int, nodes: int, dtype: str) -> str:
    """Return text such as "bcast on 8 ranks on 2 nodes and float32". An all-reduce is not named."""
    prefix = "" if collective == ALLREDUCE else f"{collective} on "
    return f"{prefix}{size} ranks on {format_nodes(nodes)} and {dtype}"


def _have_same_width(dtype: str, other: str) -> bool:
    return other in HOST_DTYPES and HOST_DTYPES[dtype].itemsize == HOST_DTYPES[other].itemsize


# --- reading ---


class _Header(msgspec.Struct):
    """Schema of just the format version of a selection table. It is read first, because newer formats may differ."""

    hpcdist_selection: Any = None


class _Document(msgspec.Struct):
    """The JSON schema of a selection table."""

    hpcdist_selection: Literal[1, 2]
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


def _located(rule: Rule, directory: Path) -> Rule:
    """Return `rule` with absolute paths for the files that are in `directory` and not in the working directory."""

    def locate(bracket: Bracket) -> Bracket:
        next_to_table = custom.absolute(bracket.algorithm, directory)
        is_only_there = not custom.is_defined(bracket.algorithm) and custom.is_defined(next_to_table)
        return msgspec.structs.replace(bracket, algorithm=next_to_table) if is_only_there else bracket

    return msgspec.structs.replace(rule, choose=tuple(map(locate, rule.choose)))


def _parsed(content: Any, path: str) -> Selection:
    refuse_newer(typed_json.convert(content, _Header, path).hpcdist_selection, FORMAT, path)
    document = typed_json.convert_exactly(content, _Document, path)
    upgraded = migration.upgraded(document.rules, document.hpcdist_selection, path)
    rules = tuple(_located(rule, Path(path).parent) for rule in upgraded)
    for number, rule in enumerate(rules):
        for place, problem in rule.problems():
            raise ValueError(f"{path}: rules[{number}].{place}: {problem}")
    model = None if document.model is None else parse_model(document.model, path)
    chosen = {bracket.algorithm for rule in rules for bracket in rule.choose}
    blocked = frozenset(filterfalse(is_allowed, chosen))
    return Selection(rules, model, document.provenance or {}, path, blocked)
