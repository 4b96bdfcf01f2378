"""The `hpcdist bench` command group. Each subcommand is the `command` of the module with its name."""

from __future__ import annotations

import click

from hpcdist.util.lazy_group import LazyGroup

SUMMARIES = {
    "calls": "Compare blocking calls with those of MPI libraries and Gloo.",
    "algorithms": "Measure how much of a link's rate each all-reduce algorithm uses.",
    "overlap": "Measure the overlap of all-reduce with computation.",
    "reproducible": "Measure the cost of reproducible results.",
    "compression": "Measure gradient compression on slow links.",
    "replicas": "Measure the overhead of replicated all-reduce.",
    "gpu": "Measure all-reduce of device buffers on local GPUs.",
    "kernels": "Measure the memory bandwidth of each CUDA kernel.",
    "checkpoints": "Compare checkpoints with plain files and with PyTorch's.",
    "backend": "Compare the torch.distributed backend and the trainer with Gloo.",
    "training": "Compare the accuracy of large batches, precisions and codecs.",
    "asynchrony": "Compare the asynchronous presets with synchronous training.",
    "pipelines": "Compare measured and predicted pipeline schedules.",
    "experts": "Compare the experts' dispatch with all-to-all, and measure their load.",
    "faults": "Measure the recovery from a killed rank.",
    "controller": "Measure the controller's cost for each call.",
    "accuracy": "Compare the simulator with published cluster measurements.",
    "table": "Write the Markdown of stored reports again.",
}
SUBCOMMANDS = {name: (f"hpcdist.tools.bench.{name}:command", summary) for name, summary in SUMMARIES.items()}


@click.group(cls=LazyGroup, subcommands=SUBCOMMANDS)
def bench() -> None:
    """Repeat the manual's measurements, and write each report as Markdown and JSON.

    A report states its method. It is saved after each row, so an interrupted run keeps its results.
    """
