"""Check the C extensions with sums whose results are known, and which a compiler's fast math gets wrong."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from hpcdist.collectives.run.host.arguments import Elements, EngineLayout, RunArguments, TypedProgram
from hpcdist.device.buffers import address_of
from hpcdist.kernels.exact_sum import accumulate, rounded
from hpcdist.kernels.extension import ENGINE, LOOPS, REINSTALL, load
from hpcdist.kernels.float_mode import in_default_mode
from hpcdist.kernels.reduce import DTYPES
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.unbound import Action, Instruction, Place, Region, Stage, UnboundProgram
from hpcdist.tools.doctor.finding import FAIL, OK, SKIP, Finding, listing
from hpcdist.transport import EngineLibrary

NAME = "compiled sums"
_COUNT = 67  # elements, enough for a vector loop and its tail
# For each dtype, the distance from 1 to the next number, and the exponent of the smallest subnormal.
_FORMATS = {"float64": (2**-52, -1074), "float32": (2**-23, -149), "float16": (2**-10, -24), "bfloat16": (2**-7, -133)}


@in_default_mode
def wrong_results() -> list[str] | None:
    """Return the operations that this rank's extensions get wrong, or None if an extension is not loaded."""
    if not (load(ENGINE).module and load(LOOPS).module):
        return None
    wrong = []
    if rounded(accumulate(np.array([1e100, *[1.0] * 1022, -1e100]))) != 1022:
        wrong.append("global_sum")
    for name, (spacing, exponent) in _FORMATS.items():
        tiny = math.ldexp(1, exponent)
        for op, *numbers in (
            ("sum", tiny, tiny, 2 * tiny),
            ("sum", 1, spacing / 2, 1),
            ("sum", 1 + spacing, spacing / 2, 1 + 2 * spacing),
            ("sum", math.nan, 1, math.nan),
            ("avg", 10, 11, 3),
            ("max", math.nan, 1, math.nan),
            ("max", 1, math.nan, math.nan),
        ):
            left, right, expected = (np.full(_COUNT, number, DTYPES[name]) for number in numbers)
            _reduce_into(left, right, op)
            if left.tobytes() != expected.tobytes():
                wrong.append(f"{name} {op}")
    return wrong


def _reduce_into(target: NDArray, source: NDArray, op: str) -> None:
    """Reduce two arrays on the C engine, without MPI. "avg" divides by 7, whose reciprocal is inexact."""
    place = Place(Region.TARGET, 0)
    operands = place, Place(Region.SOURCE, 0)
    combine = Instruction(Action.COMBINE, 0, 1, place, operands, (place,), divisor=7 if op == "avg" else 1)
    code = UnboundProgram(Schedule(op, 1, 1, ()), (Stage((combine,)),))
    program = TypedProgram(code, Elements(target.itemsize, target.dtype, op), NAME)
    engine = load(ENGINE).module.Engine(EngineLibrary(), EngineLayout((), 0, 0, 0, False, 0, 0, 0))
    engine.bind(program.compiled(), RunArguments(address_of(source), address_of(target), length=target.size))
    engine.begin()
    engine.resume(True)


def judge_sums(results: Sequence[list[str] | None]) -> Finding:
    """Report on each rank's `wrong_results`. Ranks can differ, because their CPUs select the vector instructions."""
    if ranks := [rank for rank, wrong in enumerate(results) if wrong]:
        return Finding(
            FAIL,
            NAME,
            f"wrong on rank {listing(ranks)}: {listing(name for wrong in results for name in wrong or ())}",
            "the C extensions were compiled without IEEE 754 arithmetic, so collectives give wrong results",
            f"unset CFLAGS and LDFLAGS, and run `CC=gcc {REINSTALL}` in hpcdist's source directory",
        )
    if ranks := [rank for rank, wrong in enumerate(results) if wrong is None]:
        return Finding(SKIP, NAME, f"a C extension is not loaded on rank {listing(ranks)}; see hpcdist precompile")
    return Finding(OK, NAME, "exact sums, rounding, subnormals and NaNs are correct")
