"""The subcommands `show`, `verify` and `predict`, which analyse schedules and explicit code without MPI."""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import click
from rich.console import Console
from rich.table import Table

from hpcdist import algorithms
from hpcdist.algorithms import custom, limits
from hpcdist.algorithms.limits import MAX_INTERLEAVED_RANKS
from hpcdist.algorithms.mistakes import verify_guarded
from hpcdist.algorithms.reproducible import REPRODUCIBLE, VARIANTS
from hpcdist.algorithms.table import canonical_name, family_of
from hpcdist.collectives.choose import radix
from hpcdist.collectives.choose.auto import ENVIRONMENT
from hpcdist.collectives.choose.table import Selection
from hpcdist.errors import ScheduleError
from hpcdist.functions.simulated.cases import even_length
from hpcdist.functions.simulated.process import schedule_of, verify_function
from hpcdist.schedule import cost
from hpcdist.schedule.grid import grid
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.summation_order import has_canonical_order
from hpcdist.schedule.verify import StepError, check_form, verify
from hpcdist.sweep.model_file import load_cost_model
from hpcdist.sweep.record import bandwidths
from hpcdist.tools.verify.host_programs import MESSAGES, check_host_programs, check_program
from hpcdist.tools.verify.interleavings import check_all_modes
from hpcdist.util.parameters import reported
from hpcdist.util.paths import GivenPath
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import BYTES, format_bytes
from hpcdist.util.text_files import printable

WIDEST_GRID = 24  # the table of received chunks is printed only up to this number of ranks
MOST_RANKS = 2**17  # largest number of ranks to verify; beyond any real MPI all-reduce
SHOWN_LENGTH = 1 << 10  # of the buffer on which `show` calls explicit code
FIGURES = (".png", ".svg", ".pdf")


def _topology(size: int, ranks_per_node: int | None, topology: str | None) -> tuple[int, ...] | None:
    """Return the node of each rank from --topology or --ranks-per-node, or None if neither is given."""
    if size > limits.MAX_RANKS:
        raise ValueError(f"-n must be at most {limits.MAX_RANKS}, got {size}")
    if topology is not None and ranks_per_node is not None:
        raise click.UsageError("--topology and --ranks-per-node are mutually exclusive: give one of them")
    if topology is not None:
        try:
            nodes = tuple(int(node) for node in topology.split(","))
        except ValueError:
            advice = "; hpcdist simulate reads topology files" * os.path.isfile(topology)
            raise click.BadParameter(
                f"--topology must be a list of node numbers such as 0,0,1,1, got {topology!r}{advice}"
            ) from None
        if len(nodes) != size:
            raise click.BadParameter(f"--topology lists the nodes of {len(nodes)} ranks, but -n is {size}")
        return nodes
    return None if ranks_per_node is None else tuple(rank // ranks_per_node for rank in range(size))


def _make(name: str, size: int, topology: tuple[int, ...] | None) -> Schedule:
    """Build the all-reduce `name`, or one of its phases, "NAME:scatter_reduce" or "NAME:all_gather"."""
    family, _, phase = name.partition(":")
    tables = {"scatter_reduce": algorithms.SCATTER_REDUCE, "all_gather": algorithms.ALL_GATHER}
    if phase not in tables or custom.is_custom(name):
        return algorithms.allreduce(name, size, topology)
    if family not in tables[phase]:
        raise ValueError(f"{family} has no {phase} phase; choose from {', '.join(tables[phase])}")
    return tables[phase][family](size)


def _builder(name: str, nodes: tuple[int, ...] | None) -> limits.Builder:
    """Return a function from a rank count n to the schedule of algorithm `name`, with the topology `nodes[:n]`."""
    return lambda size: _make(name, size, nodes and nodes[:size])


def _recovered(name: str, size: int, nodes: tuple[int, ...] | None, length: int) -> tuple[Schedule, Schedule, str]:
    """Return the steps of explicit or compiled code, its messages for the cost model, and a remark on their origin."""
    recovered = schedule_of(name, nodes or range(size), length)
    nbytes = 4 * int(recovered.starts[-1])
    remark = f"the messages of {name} are those that it sends for {format_bytes(nbytes)} of float32"
    if cost.count(recovered.schedule).messages.sum() > cost.count(recovered.messages).messages.sum():
        remark += (
            "; the engine sends each slice by itself" if custom.is_compiled(name) else "; some have several slices"
        )
    return recovered.schedule, recovered.to_scale() if custom.is_compiled(name) else recovered.messages, remark


def _verify(name: str, schedule: Schedule) -> None:
    if custom.is_custom(name):
        verify_guarded(schedule, custom.source_of(name, schedule.size))
    else:
        verify(schedule)


@contextmanager
def _schedule_errors_shown() -> Iterator[None]:
    """Print a `ScheduleError` and exit with 1, where `reported` would treat it as a usage error."""
    try:
        yield
    except ScheduleError as error:
        click.ClickException(printable(error)).show()
        sys.exit(1)


def _drawable(ctx: click.Context, param: click.Parameter, path: Path | None) -> Path | None:
    """Check that the --figure path has the extension of a supported image format."""
    if path is not None and path.suffix not in FIGURES:
        raise click.BadParameter(f"{path} must end in {', '.join(FIGURES[:-1])} or {FIGURES[-1]}", ctx, param)
    return path


_ranks = click.option("-n", "--ranks", type=click.IntRange(1), required=True, help="Number of ranks.")
_per_node = click.option(
    "--ranks-per-node", type=click.IntRange(1), help="Place this many consecutive ranks on each node."
)
_nodes = click.option("--topology", help="The node of each rank, such as 0,0,1,1.")


@click.command()
@click.argument("algorithm", type=canonical_name)
@_ranks
@_per_node
@_nodes
@click.option(
    "--figure",
    type=click.Path(dir_okay=False, path_type=GivenPath),
    callback=_drawable,
    help="Draw the schedule to this .png, .svg or .pdf file.",
)
@reported()
@_schedule_errors_shown()
def show(algorithm: str, ranks: int, ranks_per_node: int | None, topology: str | None, figure: Path | None) -> None:
    """Print the steps of ALGORITHM and the chunks that each rank receives, and optionally draw them.

    ALGORITHM is a name such as ring or hierarchical:tree+ring, a phase such as ring:scatter_reduce, or FILE.py:FUNCTION
    for a function that takes the number of ranks and returns a Schedule. If that schedule is wrong, the faulty step is
    marked and the exit code is 1. For mpi4py code, give explicit:FILE.py:FUNCTION, or a name such as explicit:ring.
    With compiled: in place of explicit:, these are the steps that a plan runs.

    For the algorithm `racks`, the nodes of --topology count as racks. Like `hpcdist verify`, this command builds only
    one of the forms that `shared` takes in a job.
    """
    nodes = _topology(ranks, ranks_per_node, topology)
    if custom.is_code(algorithm):
        schedule, messages, remark = _recovered(algorithm, ranks, nodes, even_length(ranks, SHOWN_LENGTH))
        click.echo(_text_of(schedule))
        _show_traffic(schedule, messages, nodes, figure)
        click.echo(printable(remark))
        return
    limits.check_show(_builder(algorithm, nodes), ranks)
    schedule = _make(algorithm, ranks, nodes)
    fault = _fault_of(algorithm, schedule, nodes) if custom.is_custom(algorithm) else None
    click.echo(_text_of(schedule, fault.step if fault else None))
    if fault is None or _is_well_formed(schedule):
        _show_traffic(schedule, schedule, nodes, figure)
    if fault:
        raise ScheduleError(f"the schedule is wrong: {str(fault).splitlines()[0]}")


def _text_of(schedule: Schedule, guilty: int | None = None) -> str:
    return replace(schedule, name=printable(schedule.name)).text(guilty)


def _fault_of(name: str, schedule: Schedule, nodes: tuple[int, ...] | None) -> StepError | None:
    """Return the error that the verification of a user's schedule finds, if the schedule is small enough for that."""
    try:
        limits.check_verify(_builder(name, nodes), [schedule.size], cost.MAX_TRANSFERS)
    except ScheduleError:
        raise
    except ValueError as error:
        click.echo(printable(f"warning: the schedule is not verified: {error}"), err=True)
        return None
    try:
        _verify(name, schedule)
    except StepError as error:
        return error
    return None


def _is_well_formed(schedule: Schedule) -> bool:
    """Return whether all ranks and chunks of a schedule exist, so that it can be counted and drawn."""
    try:
        check_form(schedule)
    except StepError:
        return False
    return True


def _show_traffic(schedule: Schedule, messages: Schedule, nodes: tuple[int, ...] | None, figure: Path | None) -> None:
    counts = cost.count(messages)
    most = counts.sent.max() / messages.chunks
    click.echo(f"\n{counts.steps} steps; a rank sends at most {counts.messages.max()} messages and {most:.4g} x nbytes")
    if schedule.size <= WIDEST_GRID:
        click.echo("\nreceived: +c2<0 reduces chunk 2 from rank 0, =c2<0 overwrites it")
        if any(row.paired for step in schedule.steps for row in step.rows()):
            click.echo("++ is first added to the value before it")
        click.echo(grid(schedule))
    if figure is not None:
        from hpcdist.schedule.plot import draw  # Matplotlib is slow to import

        try:
            draw(schedule, figure, nodes)
        except (OSError, ValueError) as error:
            raise click.ClickException(str(error)) from None
        click.echo(f"\ndrawn to {printable(figure)}")


@click.command("verify")
@click.argument("names", nargs=-1, type=canonical_name, metavar="[ALGORITHM]...")
@click.option("-n", "--ranks", default="1-33", help="Numbers of ranks to verify, such as 6 or 1-33,600.")
@_per_node
@reported()
@_schedule_errors_shown()
def verify_(names: tuple[str, ...], ranks: str, ranks_per_node: int | None) -> None:
    """Verify that each ALGORITHM delivers every rank's contribution to every rank exactly once.

    Without ALGORITHM, the standard built-in all-reduces are verified. For up to 8 ranks, the per-rank programs are also
    executed in random interleavings to detect races and deadlocks, using plain messages, staged messages and shared
    memory. A second line says whether a reduction adds in the canonical order of algorithm="reproducible".

    A phase such as ring:scatter_reduce or ring:all_gather is verified as a reduce-scatter or an all-gather. Rank counts
    that a custom algorithm does not declare with `hpcdist.algorithms.supports` are skipped.

    explicit:FILE.py:FUNCTION is mpi4py code of (comm, buffer). It runs on simulated ranks that buffer no send, and its
    messages and sums are checked. All ranks must get the same bits. The exit code is 1 if an algorithm is wrong, and 2
    if it cannot be verified.

    Such a function is called many times with one communicator, on the same array and on others. The lengths are ones
    that the ranks divide, that they do not, and below their number; up to 33 ranks, they reach 4 MiB. The smallest jobs
    also get every length up to 100. Each number in the code is tried as a length in elements or bytes (up to 64 MiB on
    3 ranks) and as a number of calls (up to 1,100). The values are random, tiny, huge, mixed, sparse, zero, equal,
    cancelling and hardly changing ones. The arrays are NumPy's of float32, and also CuPy's or of float64 if the code
    has a branch for them. Code that asks for its nodes gets several placements, unless --ranks-per-node fixes one. What
    the function prints is discarded.

    Each sum must be right within float32's rounding of its own terms. With FUNCTION.lossy = True, the terms are near 1,
    and a sum may be off by 0.5. The report also names unreached branches, choices by a clock, communicators that are
    never freed, tags above 32,767, which not every library accepts, and the failure of one call with float64 or with a
    second communicator. None of these changes the exit code.
    """
    asked = _sizes(ranks)
    in_memory = algorithms.SHARED, "one_shot", "two_shot:3"
    names = names or (*algorithms.ALLREDUCE, *radix.CANDIDATES, *in_memory, REPRODUCIBLE)
    variants = [f"{REPRODUCIBLE}:{variant}" for variant in VARIANTS]
    names = tuple(each for name in names for each in (variants if name == REPRODUCIBLE else [name]))
    schedules = [name for name in names if not custom.is_code(name)]
    supported = {name: [size for size in asked if custom.is_supported(name, size)] for name in schedules}
    for name, sizes in supported.items():
        if not sizes:
            raise custom.source_of(name, asked[0]).error(f"the algorithm supports none of the rank counts -n {ranks}")
        limits.check_verify(_builder(name, _topology(max(sizes), ranks_per_node, None)), sizes, cost.MAX_TRANSFERS)
    for name in names:
        if custom.is_code(name):
            _verify_explicit(name, asked, ranks, ranks_per_node)
            continue
        begun, checked, canonical, sizes = time.perf_counter(), 0, [], supported[name]
        for size in sizes:
            topology = _topology(size, ranks_per_node, None)
            schedule = _make(name, size, topology)
            _verify(name, schedule)
            if size <= MAX_INTERLEAVED_RANKS:
                checked += _check_interleavings(schedule, topology or (0,) * size)
            like = None if custom.is_custom(name) else family_of(name).adds_like
            ordered = algorithms.allreduce(like, size) if like else schedule
            canonical += [size] * has_canonical_order(ordered)
        took = time.perf_counter() - begun
        click.echo(
            f"{name}: verified for {_counted(sizes, asked, ranks)}, {checked} interleavings checked, in {took:.1f} s"
        )
        if schedule.contract.kind != "allgather":
            click.echo(f"    canonical order: {_which(canonical, sizes)}")


def _counted(sizes: list[int], asked: list[int], written: str) -> str:
    which = written if {*sizes} == {*asked} else f"{_listed(sizes)}; it supports no others of {written}"
    return f"{len(sizes)} sizes ({which})"


def _verify_explicit(name: str, sizes: list[int], written: str, ranks_per_node: int | None) -> None:
    begun = time.perf_counter()
    supported, unreached, lines = verify_function(custom.as_explicit(name), sizes, ranks_per_node)
    if custom.is_compiled(name):
        for size in supported:
            schedule_of(name, _topology(size, ranks_per_node, None) or (0,) * size, SHOWN_LENGTH + 1)
        lines.append(f"it compiles for {SHOWN_LENGTH + 1} elements")
    took = time.perf_counter() - begun
    how = "verified in part" if unreached else "verified"
    click.echo(printable(f"{name}: {how} for {_counted(supported, sizes, written)}, in {took:.1f} s"))
    if unreached:
        click.echo(f"    not checked: no call has reached the branch at {unreached}")
    for line in lines:
        click.echo(f"    {line}")


def _check_interleavings(schedule: Schedule, nodes: tuple[int, ...]) -> int:
    """Run the programs of a schedule in random interleavings, and return how many were checked."""
    checked = check_all_modes(schedule, nodes)
    if schedule.contract.kind != "allgather":
        return checked + check_host_programs(schedule, nodes)
    for in_place in (False, True):  # an all-gather has no average, which `check_host_programs` includes
        check_program(schedule, nodes, MESSAGES, 2 * schedule.size + 1, in_place=in_place)
    return checked + 2


def _which(some: list[int], sizes: list[int]) -> str:
    if not some or some == sizes:
        return "yes" if some else "no"
    return f"only for {_listed(some)} ranks"


def _listed(sizes: list[int]) -> str:
    return ", ".join(map(str, sizes[:12])) + ", ..." * (len(sizes) > 12)


def _sizes(text: str) -> list[int]:
    """Parse a list of rank counts such as "6", "1-33" or "4,8,16-20"."""
    sizes: list[int] = []
    for part in text.split(","):
        written = re.fullmatch(r"([0-9]{1,18})(?:-([0-9]{1,18}))?", part)
        if not written:
            raise click.BadParameter(f"-n must be a list of rank counts such as 6 or 1-33,600, got {text!r}")
        first, last = int(written[1]), int(written[2] or written[1])
        if not 1 <= first <= last <= MOST_RANKS:
            raise click.BadParameter(
                f"-n needs rank counts from 1 to {MOST_RANKS}, the smaller one first in a range, got {part!r}"
            )
        sizes.extend(range(first, last + 1))
        if len(sizes) > MOST_RANKS:
            raise click.BadParameter(f"-n lists more than {MOST_RANKS} rank counts")
    return sizes


@click.command()
@click.argument("names", nargs=-1, type=canonical_name, metavar="[ALGORITHM]...")
@_ranks
@click.option("--nbytes", type=BYTES, default="64MiB", help="Buffer size, such as 64MiB.")
@_per_node
@_nodes
@click.option("--alpha", type=float, help="Inter-node latency in seconds per message.  [default: 5e-6]")
@click.option("--beta", type=float, help="Inter-node transfer time in seconds per byte.  [default: 8e-11]")
@click.option(
    "--pair-beta",
    type=float,
    help="Seconds per byte between two nodes that send to each other at the same time.  [default: --beta]",
)
@click.option(
    "--lone-alpha", type=float, help="Latency in seconds of a message while no other is in flight.  [default: --alpha]"
)
@click.option(
    "--gap",
    type=float,
    help="Seconds added by each message after the first that a rank sends or receives in one schedule step (the g of "
    "LogP).  [default: --alpha / 5]",
)
@click.option(
    "--burst",
    type=float,
    help="Bytes that an idle link can send faster than its sustained rate (its token-bucket size).  [default: 0]",
)
@click.option(
    "--burst-beta",
    type=float,
    help="Transfer time, in seconds per byte, for the first --burst bytes on an idle link.  [default: 0]",
)
@click.option("--gamma", type=float, help="Reduction time in seconds per byte.  [default: 5e-12]")
@click.option("--node-alpha", type=float, help="Intra-node latency in seconds per message.  [default: --alpha]")
@click.option("--node-beta", type=float, help="Intra-node transfer time in seconds per byte.  [default: --beta]")
@click.option(
    "--model",
    type=click.Path(exists=True, path_type=GivenPath),
    help="Read the fitted cost model from this sweep result or selection table (JSON).",
)
@click.option("--explain", is_flag=True, help='Also report which algorithm "auto" would choose, and why.')
@reported()
@_schedule_errors_shown()
def predict(
    names: tuple[str, ...],
    ranks: int,
    nbytes: int,
    ranks_per_node: int | None,
    topology: str | None,
    model: Path | None,
    explain: bool,
    **parameters: float | None,
) -> None:
    """Predict the all-reduce time of each ALGORITHM (default: all general-purpose algorithms).

    The cost model charges alpha per message, beta per byte sent and gamma per byte reduced. The default parameters
    describe a 100 Gbit/s network.
    """
    nodes = _topology(ranks, ranks_per_node, topology)
    _warn_about_bandwidths(parameters)
    usual = (*algorithms.ALLREDUCE, *radix.candidates(len(set(nodes or range(ranks))), ranks, nbytes))
    for name in (*names, *(usual if explain or not names else ())):
        if not custom.is_code(name):
            limits.check_predict(_builder(name, nodes), ranks)
    given = model is not None or any(value is not None for value in parameters.values())
    path = os.environ.get(ENVIRONMENT) if explain and not given else None
    try:
        table = Selection.load(path) if path else None
        base, measured = load_cost_model(model) if model else ((table and table.model) or cost.DEFAULT, 0)
        asked = {name: value for name, value in parameters.items() if value is not None}
        # Overriding alpha or beta resets the related parameters, which were fitted to a different network.
        others = {"alpha": ("lone_alpha", "gap"), "beta": ("pair_beta", "burst", "burst_beta")}
        fresh = {other: getattr(cost.DEFAULT, other) for name in asked for other in others.get(name, ())}
        fitted = cost.Model.from_dict({**base.as_dict(), **fresh, **asked})
    except (OSError, ValueError) as error:
        raise click.ClickException(str(error)) from None
    click.echo(_describe_model(fitted))
    if measured == 1 < len(set(nodes or range(ranks))):
        click.echo(
            f"warning: {printable(model)} was measured on one node, so its cost model describes shared memory and "
            "not a network"
        )
    if table is not None:
        click.echo(
            f"using the cost model of {printable(table.path)}"
            if table.model
            else f"{printable(table.path)} has no cost model; using the defaults"
        )
    times = Table("algorithm")
    for head in ("steps", "messages", "sent [x nbytes]", "time [us]", "busbw [GB/s]"):
        times.add_column(head, justify="right")
    rows, remarks = [], []
    for name in names or usual:
        if name == "hierarchical" and nodes is None:
            remarks.append("hierarchical: skipped: it needs --ranks-per-node or --topology")
            continue
        try:
            if custom.is_code(name):
                _, schedule, remark = _recovered(name, ranks, nodes, max(1, nbytes // 4))
                remarks.append(remark)
            else:
                schedule = algorithms.allreduce(name, ranks, nodes)
            counts = cost.count(schedule)
            seconds = cost.predict(schedule, nbytes, fitted, nodes, counts)
            rows.append((seconds, name, counts, schedule.chunks))
        except ValueError as error:
            if names == (name,) and custom.is_code(name):
                raise
            remarks += f"{name}: skipped: {printable(error)}".split("\n")
    for seconds, name, counts, chunks in sorted(rows, key=lambda row: row[0]):
        busbw = bandwidths(nbytes, seconds, ranks)[1] if seconds else 0.0
        sent = counts.sent.max() / chunks
        times.add_row(
            printable(name),
            f"{counts.steps}",
            f"{counts.messages.max()}",
            f"{sent:.3f}",
            digits(seconds * 1e6),
            digits(busbw),
        )
    width = 90 + max((len(printable(name)) for _, name, _, _ in rows), default=20)  # fits every name
    Console(width=width, markup=False, emoji=False).print(times)
    for line in remarks:
        click.echo(printable(line))
    click.echo(f"{ranks} ranks, {format_bytes(nbytes)}; messages and bytes are the maximum over all ranks")
    if explain:
        _explain(ranks, nbytes, nodes or tuple(range(ranks)), table, fitted if given else None)


def _warn_about_bandwidths(parameters: dict[str, float | None]) -> None:
    """Warn about times per byte that look like bytes per second."""
    for name, value in parameters.items():
        if name.endswith(("beta", "gamma")) and value is not None and value > 1:
            option = f"--{name.replace('_', '-')}"
            advice = f"for {value:g} bytes per second, give {1 / value:.3g}"
            click.echo(f"warning: {option} is in seconds per byte; {advice}", err=True)


def _describe_model(model: cost.Model) -> str:
    inside, pair_beta = model.inside(), model.beta + model.pair_surcharge
    gap = "" if model.gap is None else f", gap {model.gap * 1e6:.3g} us"
    burst = f", burst {format_bytes(int(model.burst))} at {model.burst_beta * 1e12:.3g} ps/B" if model.burst else ""
    return (
        f"alpha {model.alpha * 1e6:.3g} us, lone alpha {model.alpha_beside(0) * 1e6:.3g} us{gap}, beta "
        f"{model.beta * 1e12:.3g} ps/B, pair beta {pair_beta * 1e12:.3g} ps/B{burst}, gamma "
        f"{model.gamma * 1e12:.3g} ps/B; inside a node alpha {inside.alpha * 1e6:.3g} us, beta "
        f"{inside.beta * 1e12:.3g} ps/B"
    )


def _explain(
    ranks: int, nbytes: int, nodes: tuple[int, ...], table: Selection | None, model: cost.Model | None
) -> None:
    """Print the algorithm that "auto" chooses for a plan. The user's `model` counts as a table that has only that."""
    from hpcdist.collectives.choose.preview import resolve

    asked = table.path if table else "none"
    if model:
        table = Selection((), model, path="the given cost model")
        asked = "ignored, because cost parameters were given" if ENVIRONMENT in os.environ else asked
    choice = resolve(table, ranks, nodes, "float32", nbytes, bounced=len(set(nodes)) < ranks)
    click.echo(printable(f"auto: {choice.algorithm}, because {choice.why} (table: {asked})"))
