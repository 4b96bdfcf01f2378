"""Find where today's results differ from a release's. New keys and new files are not differences."""

import math
import re
from dataclasses import dataclass, field, replace
from decimal import Decimal

import numpy as np

# Keys that must still exist, but whose values are not compared.
VARYING = {
    *("seconds", "train_seconds", "samples_per_second", "elapsed", "left", "began", "start_up", "stepping", "goodput"),
    *("hosts", "job", "network", "path", "versions", "token", "notes", "import_notes"),
    *("id", "trained_by", "host"),  # of a run's launches
    "decisions",  # the decision log in the checkpoints of --preset differs between equal runs
    *("digest", "files"),  # checksums and sizes change with the last bit; the arrays themselves are compared
}
# Relative tolerances of counts. The number of control messages of --preset depends on timing.
APPROXIMATE = {"sent_bytes": 0.01}
CHECKPOINT = re.compile(r"\bstep-\d+")


@dataclass(frozen=True)
class Comparison:
    """The rules for comparing the results of one command."""

    tolerance: float = 1e-4  # relative; for an array, relative to its largest value
    same_bits: bool = False  # for the arrays of checkpoints
    only_keys: bool = False  # for commands whose results depend on timing
    tolerances: dict[str, float] = field(default_factory=dict)  # for the places that match these patterns

    def differences(self, old, new, where=""):
        """Yield a line for each part of `old` that `new` lacks or has with another value."""
        if isinstance(old, dict) and isinstance(new, dict):
            yield from self._of_dicts(old, new, where)
        elif isinstance(old, list) and isinstance(new, list):
            yield from self._of_lists(old, new, where)
        elif self.only_keys and not isinstance(old, dict):
            return
        elif isinstance(old, np.ndarray) and isinstance(new, np.ndarray):
            yield from self._at(where)._of_arrays(old, new, where)
        elif not self._at(where)._same_value(old, new):
            change = f" ({new - old:+})" if type(old) is type(new) is int else ""
            yield f"{where}: {old!s:.80} -> {new!s:.80}{change}"

    def _at(self, where):
        """Return the rules for the value at one place."""
        for pattern, tolerance in self.tolerances.items():
            if re.fullmatch(pattern, where):
                return Comparison(max(tolerance, self.tolerance))
        return self

    def _of_dicts(self, old, new, where):
        for key, value in old.items():
            place = f"{where} {key}".strip()
            if self.only_keys and CHECKPOINT.search(place):
                continue
            if key not in new:
                yield f"{place}: is gone"
            elif key == "version" and isinstance(value, str):  # hpcdist's own; that of a format is a number
                continue
            elif key in APPROXIMATE and isinstance(value, int):
                yield from replace(self, tolerance=APPROXIMATE[key]).differences(float(value), new[key], place)
            elif key not in VARYING or (isinstance(value, np.ndarray) and value.dtype.kind == "f"):
                yield from self.differences(value, new[key], place)

    def _of_lists(self, old, new, where):
        if self.only_keys:
            old = old[:1]
            new = new[:1]
        elif len(old) != len(new):
            yield f"{where}: {len(old)} entries -> {len(new)}"
            return
        for index, pair in enumerate(zip(old, new, strict=False)):
            yield from self.differences(*pair, f"{where}[{index}]")

    def _of_arrays(self, old, new, where):
        if (old.dtype, old.shape) != (new.dtype, new.shape):
            yield f"{where}: {old.dtype}{old.shape} -> {new.dtype}{new.shape}"
        elif old.dtype.kind != "f":
            if not np.array_equal(old, new):
                yield f"{where}: other values"
        elif where.endswith(" x") and old.ndim == 2:
            # The columns of a data set have their own scales: a Unix time must not hide a change in the others.
            for column in range(old.shape[1]):
                yield from self._of_floats(old[:, column], new[:, column], f"{where}[:, {column}]")
        else:
            yield from self._of_floats(old, new, where)

    def _of_floats(self, old, new, where):
        scale = np.abs(old).max(initial=0, where=np.isfinite(old))
        if not np.allclose(new, old, rtol=0, atol=self.tolerance * scale + 1e-7, equal_nan=True):
            change = new.astype(float) - old
            if np.ptp(change) < self.tolerance * np.ptp(old):
                yield f"{where}: values are shifted by {change.mean():.3g}"
            else:
                yield f"{where}: values differ by up to {np.abs(change).max():.3g}"
        elif self.same_bits and CHECKPOINT.search(where) and old.tobytes() != new.tobytes():
            yield f"{where}: other bits"

    def _same_value(self, old, new):
        if isinstance(old, Decimal):  # a printed fraction may be rounded the other way
            exponent = old.as_tuple().exponent
            return (
                math.isclose(old, new, rel_tol=self.tolerance, abs_tol=1.5 * 10**exponent) if exponent else old == new
            )
        if isinstance(old, float) and isinstance(new, int | float):
            return np.isclose(new, old, rtol=self.tolerance, atol=1e-12, equal_nan=True)
        return np.array_equal(old, new)
