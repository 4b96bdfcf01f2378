"""Help for a command with many options: `--help` has the common ones, and `--help-all` all of them by topic."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping
from typing import Any

import click

ALL = "help_all"


class GroupedCommand(click.Command):
    """A click command whose `--help` describes its common options, and only names the others.

    Args:
        common: The parameter names of the common options, separated by spaces.
        topics: For each heading, the parameter names of its options. The remaining ones get the heading "Other".
    """

    def __init__(self, *arguments: Any, common: str, topics: Mapping[str, str], **given: Any) -> None:
        super().__init__(*arguments, **given)
        self._common = common.split()
        self._topics = {topic: names.split() for topic, names in topics.items()}
        text = "Describe all options and exit."
        self.params.append(
            click.Option(["--help-all"], is_flag=True, is_eager=True, expose_value=False, callback=_show_all, help=text)
        )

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
