"""Store a class-sorted data set in a seeded way: chunks, filters, resizable, byte order, virtual, other names."""

import random

import h5py
import numpy as np

CLASSES = 6
NAMES = (
    "{split}/{name}",
    "{split}/{name}",
    "{name}_{split}",
    "{split}/{word}",
)
FILTERS = (
    {},
    {"compression": "gzip"},
    {"compression": "gzip", "shuffle": True},
    {"compression": "lzf"},
    {"fletcher32": True},
)
SCALED_DOWN = {
    "dataset.SMALL": 4096,
    "data_file.SMALL": 4096,
    "prefetch.SMALL": 4096,
    "data_file.CACHE": 16_384,
    "dataset.BLOCK": 5000,
    "source.BLOCK": 3000,
    "chunks.LARGEST_BAND": 20_000,
    "validation_cache.SMALLEST": 0,
}


def arrays():
    """Return the samples and labels by split. The features are near unit size, so a run does not scale them."""
    luck = np.random.default_rng(0)
    centres = luck.normal(size=(CLASSES, 4, 4, 3))
    labels = {split: np.arange(count) * CLASSES // count for split, count in (("train", 600), ("test", 60))}
    return {split: ((centres[y] + luck.normal(size=(len(y), 4, 4, 3))).astype("f"), y) for split, y in labels.items()}


def draw(seed):
    """Return a way to store the arrays. Four seeds in a row have all names, and three have all kinds of file."""
    luck = random.Random(seed)
    any_shape = (luck.randint(1, 600), luck.randint(1, 4), luck.randint(1, 4), luck.randint(1, 3))
    return {
        "names": NAMES[seed % len(NAMES)],
        "sources": (0, 0, luck.randint(1, 7))[seed % 3],
        "order": luck.choice("<>"),
        "resizable": luck.random() < 0.4,
        "chunks": luck.choice([True, (1, 4, 4, 3), (50, 4, 4, 3), (600, 1, 1, 1), any_shape, any_shape]),
        **luck.choice(FILTERS),
    }


def write(path, names=NAMES[0], sources=0, order="<", resizable=False, **options):
    """Write the arrays to `path`, and behind it to this many other files."""
    with h5py.File(path, "w") as file:
        for split, pair in arrays().items():
            for name, word, values in zip("xy", ("images", "labels"), pair, strict=True):
                stored = values.astype(values.dtype.newbyteorder(order))
                place = names.format(split=split, name=name, word=word)
                if not sources:
                    _create(file, place, stored, resizable, options)
                    continue
                layout = h5py.VirtualLayout(stored.shape, stored.dtype)
                for number, rows in enumerate(np.array_split(np.arange(len(stored)), sources)):
                    part = path.with_stem(f"{path.stem}-{split}-{name}-{number}")
                    with h5py.File(part, "w") as other:
                        _create(other, "values", stored[rows], resizable, options)
                    layout[rows[0] : rows[-1] + 1] = h5py.VirtualSource(part.name, "values", stored[rows].shape)
                file.create_virtual_dataset(place, layout)
    return path


def _create(file, name, values, resizable, options):
    chunks = options.get("chunks")
    if isinstance(chunks, tuple):
        chunks = tuple(map(min, chunks, values.shape))
    maxshape = (None, *values.shape[1:]) if resizable else None
    file.create_dataset(name, data=values, maxshape=maxshape, **options | {"chunks": chunks})
