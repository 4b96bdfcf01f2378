"""`hpcdist bench kernels`: the memory bandwidth of each CUDA kernel, compared with a device-to-device copy."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from hpcdist.device import Accelerator
from hpcdist.kernels.average import average
from hpcdist.kernels.bucket import Bucket
from hpcdist.kernels.combine import combine_at
from hpcdist.kernels.device import CUDA, Device
from hpcdist.kernels.digits import Digits
from hpcdist.kernels.sparse import scatter_add, select
from hpcdist.optim.layers import layers_of
from hpcdist.optim.sgd import LARS, Momentum
from hpcdist.sweep.timing import paired
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.gpus import measure_on_gpus
from hpcdist.tools.bench.harness.report import PAIRED, Report, Row, benchmark, figure, percent
from hpcdist.util.sizes import format_bytes

if TYPE_CHECKING:
    from mpi4py import MPI

LAYER = 1 << 16  # elements of each layer or tensor
BLOCK = 256  # elements that share a scale in blockwise8
FEW = 1000  # elements whose time is only that of the launch
METHOD = f"""{PAIRED}

- **Size** is that of the kernel's first array. Layers and tensors have {LAYER} elements. The result of a kernel's first
  launch is checked before it is timed.
- **Time** is the host's, for back-to-back launches until the GPU has finished them. **Launch** is the same for {FEW}
  elements. Where the two are close, the host limits the row, and it says nothing about the kernel.
- **Bandwidth** is the least number of bytes that the kernel must read and write, divided by its time. **Copy** is the
  bandwidth of a device-to-device copy of that size, counting both its reads and its writes."""

Call = Callable[[], object]


class Prepared(NamedTuple):
    """A kernel's launch, the array with its result, and that array's right values after the first launch and `then`."""

    launch: Call
    result: Any
    expected: ArrayLike
    then: Call = lambda: None


def _layers(count: int) -> list[slice]:
    return [slice(begin, min(begin + LAYER, count)) for begin in range(0, count, LAYER)]


def _ones(on: Device, count: int, dtype: str = "float32") -> Any:
    return on.put(np.ones(count, dtype))


def _sum(sources: int, dtype: str, on: Device, count: int) -> Prepared:
    arrays = [_ones(on, count, dtype) for _ in range(sources)]

    def launch() -> None:  # it refers to the arrays, which keeps them allocated
        addresses = [on.address("a source", array) for array in arrays]
        combine_at("sum", dtype, addresses[:1], addresses, count, on=on)

    return Prepared(launch, arrays[0], sources)


def _average(on: Device, count: int) -> Prepared:
    out = on.zeros(count, np.float16)
    return Prepared(partial(average, out, _ones(on, count), 8, on=on), out, 1 / 8)


def _update(kind: type[Momentum], on: Device, count: int) -> Prepared:
    on_host = kind(np.ones(4, np.float32), layers_of({"w": (4, 1)}), weight_decay=1e-4)
    on_host.step(np.ones(4, np.float32), 0.1)
    layers = layers_of({str(part.start): (part.stop - part.start, 1) for part in _layers(count)})
    optimizer = kind(_ones(on, count), layers, weight_decay=1e-4, on=on)
    return Prepared(partial(optimizer.step, _ones(on, count), 0.1), optimizer.parameters, on_host.parameters[0])


def _blockwise8(on: Device, count: int, *, encodes: bool) -> Prepared:
    words = on.zeros(-(-count // 8), np.uint64)
    scales = on.zeros(-(-count // BLOCK), np.uint32)
    values = _ones(on, count)
    decoded = on.zeros(count, np.float32)

    def encode() -> None:
        Digits(values, words, 256, 8, on).encode_levels(scales, BLOCK, 8, 0)

    def decode() -> None:
        Digits(decoded, words, 256, 8, on).decode_levels(scales, BLOCK, 8)

    if encodes:
        return Prepared(encode, decoded, 1, then=decode)
    encode()
    return Prepared(decode, decoded, 1)


def _select(on: Device, count: int) -> Prepared:
    x = np.random.default_rng(0).standard_normal(count, np.float32)
    k = -(-count // 100)
    candidates = np.flatnonzero(abs(x) >= np.partition(abs(x), -k)[-k])
    largest = np.sort(candidates[np.argsort(-abs(x[candidates]), kind="stable")[:k]])  # the first of any that tie
    values = on.zeros(k, np.float32)
    return Prepared(partial(select, on.zeros(k, np.int32), values, on.put(x), on=on), values, x[largest])


def _scatter_add(on: Device, count: int) -> Prepared:
    out = on.zeros(count, np.float32)
    indices = on.put(np.arange(0, count, 100, dtype=np.int32))
    launch = partial(scatter_add, out, indices, _ones(on, indices.size), on.zeros(1, np.int32), on=on)
    return Prepared(launch, out, np.arange(count) % 100 == 0)


def _bucket(on: Device, count: int, *, packs: bool) -> Prepared:
    source = _ones(on, count)
    target = on.zeros(count, np.float32)
    bucket = Bucket([(source if packs else target)[part] for part in _layers(count)], on=on)
    return Prepared(partial(bucket.pack, target) if packs else partial(bucket.unpack, source), target, 1)


class Kernel(NamedTuple):
    """The bytes per element of a kernel's first array and of its memory traffic, and the set-up of its arrays."""

    itemsize: int
    traffic: float
    prepare: Callable[[Device, int], Prepared]


KERNELS = {
    "sum of 2, float64": Kernel(8, 24, partial(_sum, 2, "float64")),
    "sum of 2, float32": Kernel(4, 12, partial(_sum, 2, "float32")),
    "sum of 2, float16": Kernel(2, 6, partial(_sum, 2, "float16")),
    "sum of 8, float32": Kernel(4, 36, partial(_sum, 8, "float32")),
    "sum of 8, float16": Kernel(2, 18, partial(_sum, 8, "float16")),
    "average, float32 to float16": Kernel(4, 6, _average),
    "SGD": Kernel(4, 20, partial(_update, Momentum)),
    "LARS": Kernel(4, 28, partial(_update, LARS)),
    "encode blockwise8": Kernel(4, 9 + 8 / BLOCK, partial(_blockwise8, encodes=True)),
    "decode blockwise8": Kernel(4, 5 + 4 / BLOCK, partial(_blockwise8, encodes=False)),
    "select 1 %": Kernel(4, 20 + 8 / 100, _select),
    "scatter-add 1 %": Kernel(4, 72 / 100, _scatter_add),
    "pack": Kernel(4, 8, partial(_bucket, packs=True)),
    "unpack": Kernel(4, 8, partial(_bucket, packs=False)),
}


def rows(comm: MPI.Intracomm, gpu: Accelerator, sizes: Sequence[int], rounds: int) -> Iterator[Row]:
    """Yield a row for each size and kernel."""
    for nbytes in sorted(sizes):  # if the memory runs out, the smaller sizes have been saved
        for name in KERNELS:
            yield _row(comm, gpu, name, nbytes, rounds)


def _row(comm: MPI.Intracomm, gpu: Accelerator, name: str, nbytes: int, rounds: int) -> Row:
    from hpcdist.mpi.collective_errors import agree

    kernel = KERNELS[name]
    count = -(-nbytes // kernel.itemsize)
    prepared = kernel.prepare(CUDA, count)
    prepared.launch()
    prepared.then()
    is_right = np.allclose(gpu.get(prepared.result), prepared.expected, rtol=1e-6)
    agree(comm, is_right, f"{name}, {format_bytes(nbytes)}: the result is wrong")
    stream = gpu.current()
    copy = partial(stream.copy, CUDA.empty(nbytes, np.uint8), CUDA.zeros(nbytes, np.uint8))
    cases: dict[str, Call] = {"kernel": prepared.launch, "launch": kernel.prepare(CUDA, FEW).launch, "copy": copy}
    times = paired(comm, cases, rounds, finish=lambda: stream.record().wait())
    bandwidth = kernel.traffic * count / times["kernel"]
    of_copy = 2 * nbytes / times["copy"]
    return {
        "size": format_bytes(nbytes),
        "kernel": name,
        "time": figure(times["kernel"] * 1e6, "us"),
        "launch": figure(times["launch"] * 1e6, "us"),
        "bandwidth": figure(bandwidth / 1e9, "GB/s"),
        "copy": figure(of_copy / 1e9, "GB/s"),
        "share of the copy": percent(bandwidth / of_copy),
    }


@benchmark("kernels", "kernels", "CUDA kernels", METHOD)
@options.sizes("16MiB,64MiB,256MiB,512MiB", description="Comma-separated sizes of each kernel's first array.")
@options.rounds(21)
def command(report: Report, sizes: Sequence[int], rounds: int) -> None:
    """Compare the memory bandwidth of each CUDA kernel with a device-to-device copy. Needs a GPU and CuPy."""
    measure_on_gpus(report, partial(rows, sizes=sizes, rounds=rounds), [1])
