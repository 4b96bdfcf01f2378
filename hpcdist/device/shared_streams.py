"""The few streams on which all collectives of a device run.

A GPU has 8 hardware queues by default, and streams beyond those hold each other up. No work that waits for the caller
or for another rank may be enqueued here: it would delay every other collective. The host waits for those first.
"""

from __future__ import annotations

from typing import NamedTuple

from hpcdist.device.accelerator import Accelerator, Stream


class SharedStreams(NamedTuple):
    """One stream for each resource, so that their work overlaps.

    Attributes:
        from_host: Copies from host memory.
        to_host: Copies to host memory.
        peer: Kernels and copies that access another rank's device memory.
        compute: All other work.
    """

    from_host: Stream
    to_host: Stream
    peer: Stream
    compute: Stream


_STREAMS: dict[Accelerator, SharedStreams] = {}


def shared_streams(accelerator: Accelerator) -> SharedStreams:
    """Return the streams of the collectives on `accelerator`."""
    if accelerator not in _STREAMS:
        streams = SharedStreams(*(accelerator.high_priority_stream() for _ in SharedStreams._fields))
        _STREAMS.setdefault(accelerator, streams)
    return _STREAMS[accelerator]
