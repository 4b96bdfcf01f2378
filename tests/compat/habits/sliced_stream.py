"""A script that cuts one iterator of its run into epochs."""

from itertools import count, islice

import hpcdist

run = hpcdist.Run("out")
for epoch in run.epochs(3):
    if epoch == 0:
        batches = run.enumerate(count())
    assert [batch for _, batch in islice(batches, 2)] == [2 * epoch, 2 * epoch + 1]
assert run.step == 6
