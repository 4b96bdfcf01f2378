"""Tests of the help of all subcommands."""

import re

import click

from hpcdist.cli.main import main


def option_helps(context):
    command = context.command
    yield from ((context.command_path, *record) for each in command.params if (record := each.get_help_record(context)))
    for name in command.list_commands(context) if isinstance(command, click.Group) else ():
        below = command.get_command(context, name)
        yield from option_helps(click.Context(below, context, name, **below.context_settings))


def test_no_option_shows_two_defaults():
    helps = list(option_helps(click.Context(main, None, "hpcdist", **main.context_settings)))
    assert sum("[default" in text for *_, text in helps) > 100
    assert [(path, flags) for path, flags, text in helps if text.count("[default") > 1] == []


def test_the_main_job_comes_first_and_every_subcommand_is_listed():
    text = main.get_help(click.Context(main, None, "hpcdist", **main.context_settings))
    listed = re.findall(r"^  ([a-z][a-z-]+)  ", text, re.MULTILINE)
    assert listed[:4] == ["run", "show", "sweep", "train"]
    assert sorted(listed) == sorted(main.subcommands)
