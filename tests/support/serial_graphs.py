"""The reference interpreter for computation graphs: runs a whole graph sequentially in one process, without MPI."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from hpcdist.graph.graph import Compute, Graph, Move
from hpcdist.schedule.layout import Layout

Held = dict[tuple[str, int], NDArray]  # keyed by (buffer name, device)


def run_serially(graph: Graph, inputs: Mapping[tuple[str, int], NDArray]) -> Held:
    """Run a graph sequentially in this process.

    Args:
        graph: The graph.
        inputs: Each device's part of each input, keyed by (buffer name, device).

    Returns:
        Each device's part of every buffer after the run, keyed by (buffer name, device).
    """
    held: Held = dict(inputs)
    for node in graph.sequence():
        made = node.fills[0] if isinstance(node, Move) else None
        if made:
            source = node.reads[0]
            array = _assembled(held, source.name, source.form.layout, (source.form.layout.length, *source.form.row))
        for device in node.devices:
            if isinstance(node, Compute):
                for buffer in node.fills:
                    shape = (buffer.form.layout.rows(device), *buffer.form.row)
                    held[buffer.name, device] = np.zeros(shape, buffer.form.dtype)
                node.function(*(held[buffer.name, device] for buffer in (*node.reads, *node.fills)))
            elif made and device in made.form.layout.ranks:
                parts = [array[piece.start : piece.stop] for _, piece in made.form.layout.held(device)]
                held[made.name, device] = np.concatenate(parts)
    return held


def _assembled(held: Held, name: str, layout: Layout, shape: tuple[int, ...]) -> NDArray:
    """Assemble the distributed array `name` from each device's rows in `held`, adding them if they are partial sums."""
    whole = np.zeros(shape, held[name, layout.ranks[0]].dtype)
    for rank in layout.ranks:
        for at, piece in layout.held(rank):
            rows = held[name, rank][at : at + piece.stop - piece.start]
            whole[piece.start : piece.stop] = rows + (whole[piece.start : piece.stop] if layout.partial else 0)
    return whole
