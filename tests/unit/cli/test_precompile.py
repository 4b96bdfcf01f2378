"""`hpcdist precompile` reports the C extensions and the simulator's cache."""

import sys

import pytest
from click.testing import CliRunner

from hpcdist.cli.main import main
from hpcdist.kernels.extension import REBUILD, SWITCH


@pytest.mark.compiled
def test_both_extensions_and_the_simulator_are_reported(monkeypatch):
    monkeypatch.delenv(SWITCH, raising=False)
    result = CliRunner().invoke(main, ["precompile"])
    assert result.exit_code == 0, result.output
    assert result.output.count(".so\n") == 2
    assert "simulator: " in result.output


@pytest.mark.parametrize(("switch", "advice"), [("", REBUILD), ("1", REBUILD), ("0", f"unset {SWITCH}")])
def test_missing_extension_is_an_error_with_the_remedy(monkeypatch, switch, advice):
    monkeypatch.setenv(SWITCH, switch)
    monkeypatch.setitem(sys.modules, "hpcdist.kernels._loops", None)
    result = CliRunner().invoke(main, ["precompile"])
    assert result.exit_code == 1
    assert advice in result.output.splitlines()[-1]
