"""`hpcdist bench kernels`: the memory bandwidth of each CUDA kernel, relative to a device-to-device copy.

A kernel's bandwidth is the minimum number of bytes that it must read and write, divided by its time. The reference copy
reads and writes an array as large as the kernel's first array. Kernel and copy are timed in alternation, so that GPU
clock drift affects both alike. Launches are queued before the GPU reaches them, so the times exclude Python overhead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import click
import numpy as np

from hpcdist.kernels.average import average
from hpcdist.kernels.bucket import Bucket
from hpcdist.kernels.combine import combine_at
from hpcdist.kernels.device import CUDA, Device, cupy_with_gpu
from hpcdist.kernels.digits import Digits
from hpcdist.kernels.sparse import scatter_add, select
from hpcdist.optim.layers import layers_of
from hpcdist.optim.sgd import LARS, Momentum
from hpcdist.tools.bench.harness import options, page, saved
from hpcdist.tools.bench.harness.draft import Draft, ReportKind
from hpcdist.util.sampling import Spread
from hpcdist.util.sizes import format_bytes

LAYER = 1 << 16  # elements of each layer or tensor
SHARE = 100  # top-k selects one in every SHARE elements
LAUNCHES = 10  # launches per sample
BUSY_NBYTES, BUSY_COPIES = 1 << 28, 20  # keeps the GPU busy for milliseconds while launches are queued

Call = Callable[[], object]


@dataclass(frozen=True)
class Case:
    """A kernel to benchmark, with its memory traffic, its memory footprint and its setup function."""

    name: str
    itemsize: int  # bytes per element of the kernel's first array
    floor: float  # bytes moved per element
    memory: float  # bytes held per element
    prepare: Callable[[Device, int], Call]  # (device, element count) -> function that launches the kernel


def _sum(sources: int, dtype: str) -> Callable[[Device, int], Call]:
    def prepare(on: Device, n: int) -> Call:
        arrays = [on.zeros(n, dtype) for _ in range(sources)]

        def launch() -> None:  # it refers to the arrays, which keeps them allocated
            addresses = [on.address("a source", array) for array in arrays]
            combine_at("sum", dtype, addresses[:1], addresses, n, on=on)

        return launch

    return prepare


def _average(on: Device, n: int) -> Call:
    total, out = on.zeros(n, np.float32), on.zeros(n, np.float16)
    return lambda: average(out, total, 8, on=on)


def _layers(n: int) -> list[int]:
    return [min(LAYER, n - begin) for begin in range(0, n, LAYER)]


def _optimizer(kind: type[Momentum]) -> Callable[[Device, int], Call]:
    def prepare(on: Device, n: int) -> Call:
        layers = layers_of({str(number): (size, 1) for number, size in enumerate(_layers(n))})
        optimizer = kind(on.zeros(n, np.float32), layers, weight_decay=1e-4, on=on)
        gradient = on.zeros(n, np.float32)
        return lambda: optimizer.step(gradient, 0.1)

    return prepare


def _blockwise8(encode: bool) -> Callable[[Device, int], Call]:
    def prepare(on: Device, n: int) -> Call:
        values, words = on.zeros(n, np.float32), on.zeros(-(-n // 8), np.uint64)
        scales = on.zeros(-(-n // 256), np.uint32)
        if encode:
            return lambda: Digits(values, words, 256, 8, on).encode_levels(scales, 256, 8, 0)
        return lambda: Digits(values, words, 256, 8, on).decode_levels(scales, 256, 8)

    return prepare


def _select(on: Device, n: int) -> Call:
    x = on.put(np.random.default_rng(0).standard_normal(n, np.float32))
    k = max(1, n // SHARE)
    indices, values = on.zeros(2 * k, np.int32), on.zeros(2 * k, np.float32)
    return lambda: select(indices, values, x, k, on=on)


def _scatter_add(on: Device, n: int) -> Call:
    out, outside = on.zeros(n, np.float32), on.zeros(1, np.int32)
    indices = on.put(np.arange(0, n, SHARE, dtype=np.int32))
    values = on.zeros(len(range(0, n, SHARE)), np.float32)
    return lambda: scatter_add(out, indices, values, outside, on=on)


def _bucket(way: str) -> Callable[[Device, int], Call]:
    def prepare(on: Device, n: int) -> Call:
        bucket = Bucket([on.zeros(size, np.float32) for size in _layers(n)], on=on)
        flat = on.zeros(n, np.float32)
        return lambda: getattr(bucket, way)(flat)

    return prepare


CASES = (
    Case("sum of 2, float64", 8, 24, 16, _sum(2, "float64")),
    Case("sum of 2, float32", 4, 12, 8, _sum(2, "float32")),
    Case("sum of 2, float16", 2, 6, 4, _sum(2, "float16")),
    Case("sum of 8, float32", 4, 36, 32, _sum(8, "float32")),
    Case("sum of 8, float16", 2, 18, 16, _sum(8, "float16")),
    Case("average, float32 to float16", 4, 6, 6, _average),
    Case("SGD", 4, 20, 12, _optimizer(Momentum)),
    Case("LARS", 4, 28, 12, _optimizer(LARS)),
    Case("encode blockwise8", 4, 9 + 8 / 256, 5, _blockwise8(encode=True)),
    Case("decode blockwise8", 4, 5 + 4 / 256, 5, _blockwise8(encode=False)),
    Case("select 1 %, one pass", 4, 12 + 8 / SHARE, 5, _select),
    Case("scatter-add 1 %", 4, 72 / SHARE, 5, _scatter_add),
    Case("pack", 4, 8, 8, _bucket("pack")),
    Case("unpack", 4, 8, 8, _bucket("unpack")),
)


class Record(saved.Row):
    """The measured time and relative bandwidth of one CUDA kernel at one array size.

    Attributes:
        kernel: Name of the kernel.
        nbytes: Size of the kernel's first array in bytes.
        floor_nbytes: Minimum number of bytes that the kernel must move.
        us: Time per launch in microseconds, the median over rounds.
        copy_GBps: Bandwidth of the device copy in decimal GB/s, counting reads and writes.
        share: Kernel bandwidth divided by copy bandwidth, paired by round.
        queued: Fraction of rounds in which all launches were queued before the GPU reached them. Below 1, the time
            includes Python overhead.
    """

    kernel: str
    nbytes: int
    floor_nbytes: float
    us: float
    copy_GBps: float
    share: Spread
    queued: float


Part = saved.ReportPart[Record]


class Gpu:
    """Times kernel launches with CUDA events on CuPy's current device."""

    def __init__(self) -> None:
        """Allocate two buffers that are copied to keep the GPU busy while kernel launches are queued.

        Raises RuntimeError if there is no GPU.
        """
        self.cupy = cupy_with_gpu()
        self._from, self._into = (self.cupy.zeros(BUSY_NBYTES, np.uint8) for _ in range(2))

    def seconds(self, call: Call) -> tuple[float, bool]:
        """Time a series of kernel launches, queued behind other GPU work so that Python overhead is not counted.

        Returns:
            Seconds per call, and whether all calls were queued before the other work finished.
        """
        began, ended = self.cupy.cuda.Event(), self.cupy.cuda.Event()
        for _ in range(BUSY_COPIES):
            self.cupy.copyto(self._into, self._from)
        began.record()
        for _ in range(LAUNCHES):
            call()
        ended.record()
        queued = not began.done
        ended.synchronize()
        return self.cupy.cuda.get_elapsed_time(began, ended) / 1e3 / LAUNCHES, queued

    def copy(self, nbytes: int) -> Call:
        """Return a function that performs a device-to-device copy of `nbytes` bytes."""
        source, into = (self.cupy.zeros(nbytes, np.uint8) for _ in range(2))
        return lambda: self.cupy.copyto(into, source)

    def free(self) -> int:
        """Release CuPy's cached blocks and return the free device memory in bytes."""
        self.cupy.get_default_memory_pool().free_all_blocks()
        return int(self.cupy.cuda.runtime.memGetInfo()[0])

    def describe(self) -> dict[str, Any]:
        """Return the GPU's name and the driver, runtime and CuPy versions for the report header."""
        runtime = self.cupy.cuda.runtime
        name = runtime.getDeviceProperties(self.cupy.cuda.Device().id)["name"].decode()
        versions = {
            "driver": str(runtime.driverGetVersion()),
            "runtime": str(runtime.runtimeGetVersion()),
            "cupy": self.cupy.__version__,
        }
        return {"devices": {"names": {name: 1}, "versions": versions}}


def measure(gpu: Gpu, case: Case, nbytes: int, rounds: int) -> Record:
    """Time a kernel and a device copy of `nbytes` bytes in alternation, for `rounds` rounds."""
    count = nbytes // case.itemsize
    kernel, copy = case.prepare(CUDA, count), gpu.copy(nbytes)
    for call in (kernel, copy):
        gpu.seconds(call)  # compiles, and warms up
    times = [(gpu.seconds(copy), gpu.seconds(kernel)) for _ in range(rounds)]
    return record(case, nbytes, times)


def record(case: Case, nbytes: int, times: Sequence[tuple[tuple[float, bool], tuple[float, bool]]]) -> Record:
    """Summarize the timings of one kernel as a result with its median time and its bandwidth relative to a copy.

    `times` has one (device copy, kernel) entry per round. Each timing is a pair: the seconds per launch, and whether
    all launches were queued before the GPU reached them.
    """
    copy, kernel = (np.array([one[which][0] for one in times]) for which in (0, 1))
    floor = case.floor * (nbytes // case.itemsize)
    return Record(
        kernel=case.name,
        nbytes=nbytes,
        floor_nbytes=floor,
        us=float(np.median(kernel)) * 1e6,
        copy_GBps=2 * nbytes / float(np.median(copy)) / 1e9,
        share=Spread.of((floor / kernel) / (2 * nbytes / copy)),
        queued=float(np.mean([first[1] and second[1] for first, second in times])),
    )


EXPLANATION = (
    "Kernel bandwidth as a percentage of a device-to-device copy's bandwidth. An asterisk marks times that include\n"
    "Python overhead, because launches were not queued fast enough.\n"
)


def _section(name: str, part: Part) -> Iterator[str]:
    """Yield a Markdown table with one row per kernel and one column per size."""
    sizes = sorted({each.nbytes for each in part.rows})
    cells = {(row.kernel, row.nbytes): f"{row.share.median:.0%}{'*' * (row.queued < 1)}" for row in part.rows}
    copies = {row.nbytes: f"{row.copy_GBps:.0f}" for row in part.rows}
    kernels = dict.fromkeys(row.kernel for row in part.rows)
    lines = [[kernel, *(cells.get((kernel, nbytes), "-") for nbytes in sizes)] for kernel in kernels]
    yield from [f"## {name}", ""]
    yield from page.rows(["", *map(format_bytes, sizes)], [["copy [GB/s]", *map(copies.__getitem__, sizes)], *lines])


text = page.by_part("CUDA kernels", EXPLANATION, _section)
KIND = ReportKind("kernels", "kernels", Part, text)


def _measure(draft: Draft[Part], sizes: tuple[int, ...], rounds: int, kernels: tuple[str, ...]) -> None:
    """Measure the selected kernels at every size that fits in device memory."""
    cases = [case for case in CASES if not kernels or any(part in case.name for part in kernels)]
    if not cases:
        names = "; ".join(case.name for case in CASES)
        raise click.UsageError(f"--kernel {' or '.join(kernels)} matches no kernel name; choose from: {names}")
    try:
        gpu = Gpu()
    except RuntimeError as error:
        raise click.ClickException(f"nothing was measured: {error}") from None
    machine = gpu.describe()
    part = draft.start(next(iter(machine["devices"]["names"])))
    part.machine = machine
    for case in cases:
        for nbytes in sizes:
            needed = 2 * nbytes + case.memory * (nbytes // case.itemsize)
            if needed * 1.1 > gpu.free():
                part.missing.append(
                    f"{case.name}: {format_bytes(nbytes)} left out: needs {format_bytes(needed)} of free device memory"
                )
                continue
            part.rows.append(measure(gpu, case, nbytes, rounds))
        draft.write()


command = options.subcommand(
    KIND,
    "kernels",
    "Measure the memory bandwidth of each CUDA kernel relative to a device-to-device copy. Needs a GPU and CuPy.",
    _measure,
    options.sizes(
        "1MiB,4MiB,16MiB,64MiB,256MiB,1GiB",
        description="Comma-separated sizes of each kernel's first array, e.g. 1MiB,1GiB.",
    ),
    options.rounds(30, "Number of rounds per kernel and size. A round times a device-to-device copy, then the kernel."),
    click.option(
        "--kernel",
        "kernels",
        multiple=True,
        help="Measure only kernels whose name contains this text. May be repeated.",
    ),
)
