"""The user's options for reading a table. This module does not import pyarrow, which is slow to load."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

from hpcdist.data.encoding import Encoding
from hpcdist.data.labels import Task

SKIP: Final = "skip"
CLASS: Final = "class"
REFUSE: Final = "refuse"
MISSING_LABELS = SKIP, CLASS, REFUSE
DAY_FIRST = "day-first"
DATE_ORDERS = DAY_FIRST, "month-first"


@dataclass(frozen=True)
class TableOptions:
    """The user's options for reading a table. An option that is None is detected from the file.

    Attributes:
        label: Name or number of the label column.
        drop: Names or numbers of columns to leave out.
        keep: Names or numbers of columns to use as features even if they look like identifiers.
        header: Whether the table has a header row.
        separator: The character between cells.
        decimal: The decimal mark, "." or ",".
        encoding: The text encoding.
        missing_labels: What to do with a row without a label: "skip" the row, "refuse" the table, or treat a marker
            such as NA as a "class".
        literal: Use every column, the last as the label, subtract no offsets, and read label text as it is written.
        categorical: Names or numbers of columns whose cells are categories, even if they look like numbers or dates.
        dates: Whether 01/02/2024 is written "day-first" or "month-first".
        task: Whether the labels are classes or real-valued targets. This also applies to arrays.
        plain: Accept only features that are plain numbers, and detect rows and columns as release 1e1522c did. A
            checkpoint without a stored encoding needs this to get the samples that it was trained on.
        earlier: Read rows and cells as release f32bfe4 did, for a checkpoint that was trained on its mistakes.
        samples: The datasets of an HDF5 file that hold the samples. `label` then names those of the labels.
        trained: Apply these decisions, which were made for a training table, instead of making new ones.
    """

    label: str | None = None
    drop: tuple[str, ...] = ()
    keep: tuple[str, ...] = ()
    header: bool | None = None
    separator: str | None = None
    decimal: str | None = None
    encoding: str | None = None
    missing_labels: Literal["skip", "class", "refuse"] = SKIP
    literal: bool = False
    categorical: tuple[str, ...] = ()
    dates: str | None = None
    task: Task | None = None
    plain: bool = False
    trained: Encoding | None = None
    earlier: bool = False
    samples: tuple[str, ...] = ()

    @property
    def is_corrected(self) -> bool:
        """Whether today's rules for rows and cells apply."""
        return not (self.plain or self.earlier)
