"""The subcommands of `hpcdist cluster`; their behaviour is tested on virtual hosts."""

import pytest
from click.testing import CliRunner

from hpcdist.cli.main import main


def test_help_lists_every_subcommand_with_a_summary():
    said = CliRunner().invoke(main, ["cluster", "--help"]).output
    listed = [line.split()[0] for line in said.partition("Commands:")[2].splitlines() if line.split()[1:]]
    assert listed == ["cut", "down", "exec", "heal", "kill", "run", "status", "up"]


@pytest.mark.parametrize("verb", ["run", "exec"])
def test_pass_through_subcommands_have_help(verb):
    done = CliRunner().invoke(main, ["cluster", verb, "--help"])
    assert done.exit_code == 0, done.output
