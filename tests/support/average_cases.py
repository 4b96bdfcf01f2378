"""An average has the bits of a sum of scaled inputs, divided by the rest, wherever it does the scaling."""

import numpy as np

import hpcdist
from hpcdist.schedule.averages import prescale_for


def awkward(rank, count, dtype):
    """Return ordinary numbers among subnormals, sums that would overflow, infinities and NaNs."""
    limits = np.finfo(dtype)
    generator = np.random.default_rng([rank, count])
    scales = np.resize([1, limits.max, limits.smallest_subnormal * 50, limits.tiny, 1e3], count)
    values = (generator.uniform(0.5, 1, count) * scales).astype(dtype)
    values[generator.integers(count, size=count // 50)] = generator.choice([np.nan, np.inf, -np.inf, -0.0])
    return values


def assert_bits_of_the_scaled_sum(comm, put, get, count, dtype, **options):
    """`put` copies a host array into the memory to test, and `get` copies it back."""
    prescale = prescale_for(comm.size)
    values = awkward(comm.rank, count, dtype)
    total, in_place, source, out = map(put, (values / prescale, values, values, np.zeros_like(values)))
    for arrays, op in (((total,), "sum"), ((in_place,), "avg"), ((source, out), "avg")):
        with hpcdist.plan(comm, *arrays, op=op, **options) as plan:
            plan()
    expected = get(total) / np.asarray(comm.size / prescale, dtype)
    assert get(in_place).tobytes() == get(out).tobytes() == expected.tobytes()
    assert get(source).tobytes() == values.tobytes()
