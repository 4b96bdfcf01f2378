"""By apparent size, a checkpoint takes at most 1.1 times its arrays, plus 8 KiB per file and 1 KiB per piece."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from checkpoint_tool import good, save

from hpcdist.checkpoint import hdf5, inspect
from hpcdist.checkpoint.layout import COMPRESSIONS, EVEN, ArraySpec, Split, shapes_of
from hpcdist.checkpoint.part import assemble
from hpcdist.checkpoint.partition import shares
from hpcdist.checkpoint.partner import contents
from hpcdist.checkpoint.regular import RegularArray, write_regular

KIB, MIB = 1 << 10, 1 << 20
RANKS = 1024


def budget(nbytes: int, files: int, pieces: int) -> float:
    return 1.1 * nbytes + 8 * KIB * files + KIB * pieces


def adapters(count: int, nbytes: int) -> dict[str, np.ndarray]:
    """Return `count` incompressible arrays of `nbytes` bytes each."""
    values = np.random.default_rng(0).integers(1 << 32, size=(4, nbytes // 16), dtype=np.uint32)
    return {f"model/base_model.model.layers.{layer}.self_attn.q_proj.lora_A.weight": values for layer in range(count)}


def check(path: Path, nbytes: int) -> None:
    sizes = [file.stat().st_size for file in path.iterdir()]
    pieces = sum(len(entry.pieces) for entry in inspect(path).manifest.arrays.values())
    assert sum(sizes) <= budget(nbytes, len(sizes), pieces)


@pytest.mark.long
@pytest.mark.parametrize("compression", COMPRESSIONS)
@pytest.mark.parametrize(("count", "nbytes"), [(1, 16), (200, 16), (100, 4 * KIB), (16, 128 * KIB)])
def test_adapters_and_their_conversion_and_export(tmp_path: Path, count: int, nbytes: int, compression: str) -> None:
    path = save(tmp_path / "run", values=adapters(count, nbytes), compression=compression)
    check(path, count * nbytes)
    good("convert", path, tmp_path / "copy", "--writers", 3, "--compression", compression)
    check(tmp_path / "copy" / path.name, count * nbytes)
    for file in (tmp_path / "export.h5", tmp_path / "export.npz"):
        good("export", path, file, "--only", "*")
        assert file.stat().st_size <= budget(count * nbytes, 1, count)


@pytest.mark.parametrize("nbytes", [64 * KIB, *(size * MIB + 1 for size in (1, 2, 4, 8, 9, 15, 16, 64))])
def test_sizes_that_need_the_most_padding(nbytes: int) -> None:
    """Every layout places its arrays with `lay_out`, the collective one included."""
    arrays = {f"layer{layer}": np.broadcast_to(np.uint8(0), nbytes) for layer in range(40)}
    assert hdf5.lay_out(arrays).nbytes <= budget(40 * nbytes, 1, 40)


@pytest.mark.parametrize("compression", COMPRESSIONS)
@pytest.mark.parametrize("nbytes", [16, 64 * KIB, 172 * KIB])  # a rank's rows of Llama-7B's norms, attention and MLP
def test_shards_of_1024_ranks(tmp_path: Path, nbytes: int, compression: str) -> None:
    count = 30
    parts = adapters(count, nbytes)
    spec = ArraySpec((4 * RANKS, nbytes // 16), "<u4")
    regular = {name: RegularArray(spec, Split(EVEN, RANKS, 0, 1, 1, turn), turn) for turn, name in enumerate(parts)}
    indexer, other = (
        sum(write_regular(tmp_path, rank, regular, parts, compression, 0).files.values()) for rank in (0, RANKS - 1)
    )
    assert count * indexer + (RANKS - count) * other <= budget(RANKS * count * nbytes, RANKS, RANKS * count)


@pytest.mark.parametrize("nbytes", [16, 128 * KIB])
def test_a_partner_copy(nbytes: int) -> None:
    shapes = shapes_of(adapters(64, nbytes))
    parts = [
        contents.describe(np.zeros(contents.nbytes_of(share, shapes), np.uint8), f"share-{rank}", share, shapes)
        for rank, share in enumerate(shares(shapes, 4))
    ]
    manifest = assemble(1, "token", {}, shapes, parts)
    assert sum(manifest.files.values()) + len(manifest.to_json()) <= budget(64 * nbytes, 5, 64)
