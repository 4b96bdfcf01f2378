"""Show a schedule as a text table of ranks and steps."""

from __future__ import annotations

from hpcdist.schedule.ir import Schedule


def grid(schedule: Schedule) -> str:
    """Format a schedule as a text table of the chunks that each rank (row) receives in each step (column).

    `+c2<0` means that data from rank 0 is reduced into chunk 2, and `=c2<0` that it overwrites chunk 2.
    """
    cells: dict[tuple[int, int], list[str]] = {}
    for number, step in enumerate(schedule.steps):
        for row in step.rows():
            last = f"..{row.dst_chunk + row.count - 1}" if row.count > 1 else ""
            sign = "++" if row.paired else "+" if row.reduce else "="
            cell = f"{sign}c{row.dst_chunk}{last}<{row.src}"
            cells.setdefault((row.dst, number), []).append(cell)
    head = ["rank \\ step", *(str(n) for n in range(len(schedule.steps)))]
    table = [head]
    for rank in range(schedule.size):
        table.append([str(rank), *(" ".join(cells.get((rank, n), ["."])) for n in range(len(schedule.steps)))])
    widths = [max(len(line[column]) for line in table) for column in range(len(head))]
    return "\n".join("  ".join(c.ljust(w) for c, w in zip(line, widths, strict=True)).rstrip() for line in table)
