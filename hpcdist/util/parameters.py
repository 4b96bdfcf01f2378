"""Shared click helpers: parameter types, option groups and error reporting."""

from __future__ import annotations

import math
import shlex
import textwrap
from collections.abc import Callable, Collection, Mapping
from functools import reduce, wraps
from typing import IO, Any

import click

from hpcdist.util.text_files import printable

ALL = "help_all"  # the key of the context's `meta` that --help-all sets


class Parsed(click.ParamType):
    """Click parameter type that converts a string with the function `read`. Non-string values pass through."""

    def __init__(self, name: str, read: Callable[[str], Any]) -> None:
        self.name, self.read = name, read

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse one command-line value, and report a `ValueError` as a usage error."""
        if not isinstance(value, str):
            return value
        try:
            return self.read(value)
        except ValueError as error:
            self.fail(printable(error), param, ctx)


class Listed(Parsed):
    """Click parameter type for a comma-separated list: a tuple of items parsed by `read`, without duplicates."""

    def __init__(self, name: str, read: Callable[[str], Any]) -> None:
        super().__init__(name, lambda text: tuple(dict.fromkeys(read(item.strip()) for item in text.split(","))))


def _count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise ValueError(f"a count must be a whole number of at least 1, got {text!r}.")
    return int(text)


def study_counts(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options --nodes and --ranks of a study to a click command."""
    for name, default in (
        ("rank", "without --nodes, up to four within one node and off the powers of two"),
        ("node", "without --ranks, up to 8, then 12, 16, 24, 32, 48, ..., and all"),
    ):
        text = f"Comma-separated {name} counts of --study.  [default: {default}]"
        command = click.option(f"--{name}s", type=Listed("counts", _count), default=(), metavar="LIST", help=text)(
            command
        )
    return command


def _label(text: str) -> tuple[str, str]:
    name, _, label = text.partition("=")
    if not (name and label.strip()):
        raise ValueError(f"a label must have the form ALGORITHM=TEXT, got {text!r}.")
    return name, label.strip()


def comparison_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options --baseline and --label of a study's report to a click command."""
    label = click.option(
        "--label",
        "labels",
        type=Parsed("label", _label),
        multiple=True,
        metavar="ALGORITHM=TEXT",
        help="Show ALGORITHM as TEXT in the figures and in the table of speed-ups. Repeat this for each algorithm.",
    )
    baseline = click.option(
        "--baseline",
        metavar="ALGORITHM",
        help="Show each algorithm's speed-up over this one, such as ring or MPI_Allreduce, by rank count and size.",
    )
    return baseline(label(command))


class Chosen(Listed):
    """Click parameter type for a comma-separated list of names, each of which must be one of the choices `there`.

    `kind` is the noun for one item in error messages, such as "algorithm".
    """

    def __init__(self, name: str, kind: str, there: Collection[str]) -> None:
        def read(text: str) -> str:
            if text not in there:
                raise ValueError(f"there is no {kind} {text!r}; choose from {', '.join(there)}")
            return text

        super().__init__(name, read)


class Finite(click.FloatRange):
    """A click type for floats in a range. Unlike `click.FloatRange`, it rejects NaN and infinity."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse one command-line value."""
        number = super().convert(value, param, ctx)
        if not math.isfinite(number):
            self.fail(f"{number} is not a finite number.", param, ctx)
        return number


class _OneLineUsageError(click.UsageError):
    """A click usage error that prints only its message, for errors where the command's usage line would not help."""

    def show(self, file: IO[Any] | None = None) -> None:
        """Print the error message without the command's usage line."""
        click.ClickException.show(self, file)


def shell_words(flag: str, text: str) -> list[str]:
    """Split the value of `flag` as a shell would. Raise a usage error if a quote is not closed."""
    try:
        return shlex.split(text)
    except ValueError as error:
        raise click.UsageError(f"{flag} must be a command as in a shell, got {text!r}: {str(error).lower()}") from None


def options(*each: Callable) -> Callable[[Callable], Callable]:
    """Combine several click option decorators into one, keeping their order."""
    return lambda command: reduce(lambda made, option: option(made), reversed(each), command)


def reported(*kinds: type[Exception], words: Callable[[Any], str] = str) -> Callable[[Callable], Callable]:
    """Return a decorator that reports a command's exceptions as errors without a traceback.

    Exceptions of the types `kinds` are formatted by `words` and exit with status 1. Any other `ValueError` is a usage
    error and exits with status 2. Messages pass through `printable`. Running out of memory is reported too.
    """

    def decorated(function: Callable) -> Callable:
        @wraps(function)
        def wrapped(*arguments: Any, **given: Any) -> Any:
            try:
                return function(*arguments, **given)
            except BrokenPipeError:
                raise  # the reader closed the pipe; click exits quietly
            except kinds as error:
                raise click.ClickException(printable(words(error))) from None
            except MemoryError as error:
                detail = f" ({printable(error)})" if str(error) else ""
                raise click.ClickException(f"out of memory{detail}; use a smaller input or allow more memory") from None
            except click.ClickException as error:
                if error.message.isprintable():
                    raise
                kind = _OneLineUsageError if isinstance(error, click.UsageError) else click.ClickException
                raise kind(printable(error.format_message())) from None
            except ValueError as error:
                raise _OneLineUsageError(printable(error)) from None

        return wrapped

    return decorated


class GroupedCommand(click.Command):
    """A click command whose `--help` describes its common options, and only names the others.

    Args:
        common: The parameter names of the common options, separated by spaces.
        topics: For each heading, the parameter names of its options. The remaining ones get the heading "Other".
        foreign: For the flags of similar programs, separated by spaces, what to do instead.
    """

    def __init__(
        self,
        *arguments: Any,
        common: str,
        topics: Mapping[str, str],
        foreign: Mapping[str, str] | None = None,
        **given: Any,
    ) -> None:
        super().__init__(*arguments, **given)
        self._foreign = {flag: advice for flags, advice in (foreign or {}).items() for flag in flags.split()}
        self._common = common.split()
        self._topics = {topic: names.split() for topic, names in topics.items()}
        text = "Describe all options and exit."
        self.params.append(
            click.Option(["--help-all"], is_flag=True, is_eager=True, expose_value=False, callback=_show_all, help=text)
        )

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments, and answer a foreign flag with the command's own."""
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if advice := self._foreign.get(error.option_name):
                raise click.UsageError(f"No such option: {error.option_name}; {advice}", ctx) from None
            raise

    def format_help_text(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the description. `--help-all` adds the command's epilog to it."""
        super().format_help_text(ctx, formatter)
        if ctx.meta.get(ALL):
            super().format_epilog(ctx, formatter)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write nothing, because the epilog is part of the description."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the options."""
        shown = {each.name: each for each in self.get_params(ctx) if each.get_help_record(ctx)}
        placed = {name for names in self._topics.values() for name in names}
        topics = {**self._topics, "Other": [name for name in shown if name and name not in placed]}
        described = topics if ctx.meta.get(ALL) else {"Common options": self._common}
        for topic, names in described.items():
            with formatter.section(topic):
                formatter.write_dl([row for name in names if (row := shown[name].get_help_record(ctx))])
        if not ctx.meta.get(ALL):
            with formatter.section("More options, which --help-all describes"):
                for topic, names in topics.items():
                    if flags := [_long_flag(shown[name]) for name in names if name not in self._common]:
                        _write_flags(formatter, topic, flags)


def _long_flag(option: click.Parameter) -> str:
    return next(flag for flag in option.opts if flag.startswith("--"))


def _write_flags(formatter: click.HelpFormatter, topic: str, flags: list[str]) -> None:
    """Write a topic and its flags. Click's own wrapping would break a flag at its hyphens."""
    indent = " " * formatter.current_indent
    lines = textwrap.wrap(
        f"{topic}: {' '.join(flags)}",
        formatter.width,
        initial_indent=indent,
        subsequent_indent=indent + "    ",
        break_on_hyphens=False,
    )
    formatter.write("\n".join(lines) + "\n")


def _show_all(ctx: click.Context, param: click.Parameter, is_given: bool) -> None:
    if is_given:
        ctx.meta[ALL] = True
        click.echo(ctx.get_help())
        ctx.exit()
