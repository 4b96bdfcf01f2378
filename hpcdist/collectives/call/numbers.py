"""Reduce one number per rank. Python's numbers get Python's arithmetic, as in mpi4py's lowercase `allreduce`.

A number is sent as an array of one element where that gives Python's result. If any rank's number does not fit, or the
ranks' types differ, the same-call check fails. All ranks then exchange their numbers, and reduce them in rank order.
"""

from __future__ import annotations

from functools import reduce
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdist.collectives.agree.arguments import Arguments
from hpcdist.collectives.call.blocking import BlockingCalls
from hpcdist.errors import ArgumentError
from hpcdist.kernels.reduce import LOGICAL

BITS = 63  # of an int64, without its sign


def reduce_number(calls: BlockingCalls, collective: str, number: Any, op: Any, algorithm: Any, root: Any = 0) -> Any:
    """Return the result of "allreduce" or "reduce", which only the latter's root may use. Collective."""
    is_integer = isinstance(number, int)
    array = _exact_array(number, op, calls.transport.size) if is_integer else np.array(number)
    is_quotient = is_integer and op == "avg"
    if array is None:
        calls.same_call()
    elif calls.attempt(Arguments(collective, array, None, "sum" if is_quotient else op, algorithm, root)):
        result = array[()] if isinstance(number, np.generic) else array.item()
        return result / calls.transport.size if is_quotient else result

    numbers = calls.exchange_numbers(number)
    if isinstance(number, np.generic) and len(set(map(type, numbers))) == 1:
        array = np.array(number)
        calls.run(Arguments(collective, array, None, op, algorithm, root))
        return array[()]
    calls.run(Arguments(collective, np.array(0), None, op, algorithm, root))  # validates and compares the options
    try:
        if op == "avg":
            return reduce(MPI.SUM, numbers) / len(numbers)
        return reduce(getattr(MPI, op.upper()), numbers)
    except (TypeError, OverflowError) as error:
        raise ArgumentError(f"op={op!r} is not supported for the ranks' numbers: {error}") from None


def _exact_array(number: int, op: Any, size: int) -> np.ndarray | None:
    """Return `number` as an array, or None unless any `size` such arrays reduce as Python's integers do."""
    if op in ("sum", "avg"):
        fits = number.bit_length() + size.bit_length() <= BITS
    elif op == "prod":
        fits = abs(number) <= 1 or number.bit_length() * size <= BITS
    elif isinstance(number, bool):
        return np.array(number)
    elif op in tuple(LOGICAL):  # Python's `and` and `or` return an operand
        fits = number in (0, 1)
    else:
        fits = number.bit_length() <= BITS
    return np.array(number, np.int64) if fits else None
