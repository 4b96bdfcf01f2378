"""Run `hpcdist train` and related commands in an empty working directory."""

import pytest
from support.commands import cli_output
from support.training import draw_nothing

from hpcdist.cli.main import main


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    draw_nothing(monkeypatch)


def hpcdist(line, *more, code=0):
    return cli_output(main, *line.split(), *more, code=code)
