"""A sweep answers the flags of nccl-tests and OSU with its own."""

import re

import pytest
from support.commands import cli_output

from hpcdist.sweep.command import FOREIGN, sweep

OWN = {flag for option in sweep.params for flag in (*option.opts, *option.secondary_opts)}


@pytest.mark.parametrize(("flags", "advice"), FOREIGN.items())
def test_the_error_names_flags_that_exist(flags, advice):
    assert set(re.findall(r"--[a-z-]+", advice)) <= OWN
    for flag in flags.split():
        assert f"No such option: {flag}; {advice}" in " ".join(cli_output(sweep, flag, "1", code=2).split())


def test_a_flag_with_its_value_attached_is_answered_too():
    assert "use --warmup" in cli_output(sweep, "--warmup_iters=5", code=2)
    assert "one rank per GPU" in cli_output(sweep, "-g8", code=2)
