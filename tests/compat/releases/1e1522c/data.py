"""Sources of the data sets: `data.py make` writes them, `data.py check FILE.h5` compares an imported file with its source."""

import sys
from pathlib import Path

import h5py
import numpy as np

NAMES = ["cat", "dog", "émeu"]


def table():
    """Columns on three scales, so that `train` scales each. No random numbers: they may change with NumPy."""
    row = np.arange(160)
    y = row * 7 % 3
    x = np.column_stack([1000 + 250 * y + row * 37 % 211, (row * 13 % 17 + 4 * (y == 1)) / 8, row * 5 % 11 - 5 + y])
    return x, y


def pixels():
    row = np.arange(160)
    y = row * 5 % 4
    return ((row[:, None] * 31 + np.arange(64) * 17) % 90 + 160 * (np.arange(64) // 16 == y[:, None])).reshape(
        -1, 8, 8
    ), y


if sys.argv[1] == "make":
    x, y = table()
    cells = [[f"{value:g}".replace(".", ",") for value in row] for row in x]
    lines = [f"{5000 + 3 * i};{NAMES[y[i]]};{';'.join(row)}\n" for i, row in enumerate(cells)]
    Path("sources/table.csv").write_text("id;label;mass;größe;tilt\n" + "".join(lines), encoding="utf-8")
    lines = [f"{row[2]:g},{row[0]:g},{row[1]:g},{NAMES[label]}\n" for row, label in zip(x, y) if label]
    Path("sources/reordered.csv").write_text("tilt,mass,größe,label\n" + "".join(lines), encoding="utf-8")
    x, y = pixels()
    np.savez_compressed(
        "sources/pixels.npz",
        x_train=x[32:].astype(np.uint8),
        y_train=y[32:],
        x_test=x[:32].astype(np.uint8),
        y_test=y[:32],
    )
else:
    x, y = {"table": table, "pixels": pixels}[Path(sys.argv[2]).stem]()
    with h5py.File(sys.argv[2], "r", locking=False) as file:
        found = [
            (*row.ravel().tolist(), int(label))
            for part in ("train", "test")
            for row, label in zip(file[part]["x"], file[part]["y"])
        ]
    assert sorted(found) == sorted((*row.ravel().tolist(), int(label)) for row, label in zip(x, y)), (
        "the samples differ"
    )
