"""Break-even model for gradient compression: a codec's CPU time against the link time that it saves."""

from __future__ import annotations

import math
from typing import NamedTuple


class Cost(NamedTuple):
    """The measured cost of one gradient all-reduce.

    Attributes:
        payload: Bytes sent per rank.
        cores: Duration in seconds when network time is negligible.
        buckets: Number of buckets. Encoding one bucket overlaps with sending another.
        own: CPU cores per rank, at most 1.
    """

    payload: float
    cores: float
    buckets: int = 1
    own: float = 1.0

    def took(self, rate: float) -> float:
        """Predict the duration of the gradient all-reduce, in seconds, on links of `rate` bit/s.

        Ranks that share a core compute while others wait for the link. The result is therefore the larger of the total
        CPU time and the pipelined time of one rank on its own core.
        """
        link, alone = 8 * self.payload / rate, self.cores * self.own
        return max(self.cores, max(link, alone) + min(link, alone) / self.buckets)

    def even(self, plain: Cost) -> float:
        """Return the link rate in bit/s below which this compression method beats `plain`, the cost without it.

        The result is 0 if the method is never faster, and infinity if it always is.
        """
        if self.took(1) >= plain.took(1):
            return 0.0
        if self.cores <= plain.cores:
            return math.inf
        slow, fast = 1.0, 1e18
        while fast / slow > 1.001:
            middle = math.sqrt(slow * fast)
            slow, fast = (middle, fast) if self.took(middle) < plain.took(middle) else (slow, middle)
        return slow
