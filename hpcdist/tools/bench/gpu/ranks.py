"""MPI program of `hpcdist bench gpu`: select a GPU, then initialize MPI and run the benchmark."""

from __future__ import annotations

from hpcdist.sweep.command import device_or_error
from hpcdist.tools.bench.gpu.report import Part


def main() -> None:
    """Select this rank's GPU before MPI is initialized, then run the GPU benchmark and save its results."""
    accelerator, no_device = device_or_error("cuda")  # must precede MPI initialization
    from hpcdist.tools.bench.gpu.bench import work
    from hpcdist.tools.bench.harness import rank_results

    rank_results.main(work, Part, accelerator, no_device)


if __name__ == "__main__":
    main()
