"""Turn users' labels into classes 0, 1, 2, ..., and notice labels that are probably not classes.

Integer labels with gaps in their range mean regression if they have over 50 values, or over 20 with fewer than 5 rows
each. They stay classes if all are common and about equally frequent, or if the column is named like a class, label or
ID.
"""

from __future__ import annotations

import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, Literal

import numpy as np
from numpy.typing import NDArray

from hpcdist.data.sample_source import DataError

Task = Literal["classification", "regression"]
CLASSIFICATION: Final = "classification"
REGRESSION: Final = "regression"
FEW = 20  # this many different numbers or texts may always be classes or categories
LARGEST = 2**63  # integer labels must be smaller in magnitude
LEAST_ROWS = 5  # per label, on average, for many different integers to be classes
SHOWN = 5  # labels that a note quotes
CLASS_NAME = re.compile(r".*(class|label|category|id)e?s?", re.IGNORECASE)
NUMBER = re.compile(r"[-+]?\d+([.,]\d+)?")
EVENLY_FILLED = "holds classes, because its many different integers are about equally frequent (--task regression)"


def is_class_number(values: NDArray) -> NDArray[np.bool_]:
    """Return for each floating-point label whether it is a whole number that fits into int64."""
    with np.errstate(invalid="ignore"):
        return (values == np.rint(values)) & (np.abs(values.astype(np.float64)) < LARGEST)


def classes_of(labels: NDArray) -> tuple[NDArray[np.int64], list[str]]:
    """Convert labels to class numbers 0, 1, 2, ..., assigned in the sorted order of the distinct labels.

    Args:
        labels: Numbers, booleans or text.

    Returns:
        The class of each label, and the name of each class. The list of names is empty if the labels already are 0, 1,
            2, ...
    """
    found, classes = np.unique(labels, return_inverse=True)
    if found.dtype.kind in "biu" and np.array_equal(found, np.arange(len(found))):
        return classes.astype(np.int64), []
    names = [name.decode(errors="replace") if isinstance(name, bytes) else str(name) for name in found.tolist()]
    return classes.astype(np.int64), names


def require_classes(what: str, name: str, classes: NDArray, names: Sequence[str]) -> None:
    """Raise `DataError` if labels for which no task was given may be a quantity, or numbers with stray text.

    Args:
        what: Where the labels come from, such as "t.csv: column 'price'".
        name: The name of their column or array.
        classes: The class of every sample.
        names: The original label of each class; empty if the labels already were 0, 1, 2, ...
    """
    count, samples = len(names), len(classes)
    text = [each for each in names if not NUMBER.fullmatch(each)]
    if 0 < len(text) < count / 2 and len(text) <= max(2, count / 4):
        raise DataError(
            f"{what} mixes numbers with the text {quoted(text)}; correct those labels, or give --task "
            f"{CLASSIFICATION} if they are classes too"
        )
    if CLASS_NAME.fullmatch(name) or list(names) == [str(number + 1) for number in range(count)]:
        return
    if text:
        is_doubtful = count > max(FEW, samples / 2)
        remedy = "give --label for other labels"
    else:
        values = [float(each.replace(",", ".")) for each in names]
        is_doubtful = is_quantity(count, samples, max(values) - min(values) >= count)
        remedy = f"give --task {REGRESSION} for a quantity"
    if is_doubtful and not are_evenly_filled(rows_per_class(classes)):
        raise DataError(
            f"{what} has {count} different values in {samples} samples, as a quantity or an identifier does; {remedy}, "
            f"or --task {CLASSIFICATION} if each is a class"
        )


def spelling_warnings(names: Sequence[str]) -> list[str]:
    """Return a warning if some classes look like typing errors."""
    alike = look_alikes(names)
    return [f"warning: separate classes differ only in case, spacing or punctuation: {quoted(alike)}"] if alike else []


def is_quantity(count: int, samples: int, with_gaps: bool) -> bool:
    """Return whether `count` different labels are too many to be the classes of `samples` samples."""
    return count > max(3, samples / 2) or (count > FEW and samples < LEAST_ROWS * count) or (count > 50 and with_gaps)


def rows_per_class(classes: NDArray) -> NDArray[np.int64]:
    """Count the samples of each class, without the copy of all labels as int64 that `np.bincount` makes."""
    rows = np.zeros(int(classes.max()) + 1, np.int64)
    np.add.at(rows, classes, 1)
    return rows


def are_evenly_filled(rows: NDArray) -> bool:
    """Return whether labels with these numbers of `rows` are about equally frequent, unlike the values of a quantity.

    Drawing the rows at random gives a variance equal to the mean. The classes' shares may also vary by a quarter.
    """
    mean = rows.mean()
    return bool(mean >= LEAST_ROWS and rows.var() <= 1.5 * mean + (mean / 4) ** 2)


def look_alikes(names: Sequence[str]) -> list[str]:
    """Return the names that differ from another one only in case, spacing or final punctuation."""
    spellings = defaultdict(list)
    for name in names:
        spellings[_plain_spelling(name)].append(name)
    return [name for each in spellings.values() if len(each) > 1 for name in each]


def respellings(new: Iterable[str], known: Iterable[str]) -> dict[str, str]:
    """Return the `known` name for each of the `new` names that looks like one; see `look_alikes`."""
    spellings = {_plain_spelling(name): name for name in known}
    return {name: spellings[plain] for name in new if (plain := _plain_spelling(name)) in spellings}


def _plain_spelling(name: str) -> str:
    return re.sub(r"[\s_]+", " ", unicodedata.normalize("NFKC", name).casefold()).rstrip(".,;: ")


def quoted(names: Sequence[str]) -> str:
    """Return the first few names as a list for a message."""
    more = f" and {len(names) - SHOWN} more" if len(names) > SHOWN else ""
    return ", ".join(repr(name[:60]) for name in names[:SHOWN]) + more
