"""The commands, flags, modules and names of every release still exist and can be called as before."""

import importlib
import pkgutil
import shlex
import subprocess
import sys
import warnings

import click
import pytest
from support.pages import ROOT
from support.released import ALL, FIRST, REMOVED, SECOND, check_api, lines, load, old_names_allowed

from hpcdist.cli.main import main
from hpcdist.compat.aliases import ALIASES
from hpcdist.compat.deprecation import HpcdistDeprecationWarning

PROGRAMS = {
    "bench": "bench",
    "bench.overlap": "bench overlap",
    "checkpoint.benchmark.report": "bench checkpoints",
    "checkpoint.crash": "bench crash",
    "kernels.bench": "bench kernels",
    "sweep.awkward": "sweep",
    "sweep.awkward.table": "merge",
    "sweep.device": "bench gpu",
    "train.overhead": "bench overhead",
}


@old_names_allowed
@pytest.mark.parametrize("release", [*(pytest.param(old, marks=pytest.mark.long) for old in ALL[:-1]), ALL[-1]])
def test_exported_and_documented_names_take_their_old_arguments(release):
    check_api(lines(release, "api.txt"))


@old_names_allowed
@pytest.mark.parametrize("release", [FIRST, SECOND])
def test_modules_and_their_names_can_be_imported(release):
    gone = []
    for line in lines(release, "modules.txt"):
        path, _, names = line.partition(":")
        if path not in REMOVED and (module := load(path)):
            gone += [f"{path}.{name}" for name in names.split() if not hasattr(module, name)]
    assert sorted(set(gone) - REMOVED) == []


@pytest.mark.parametrize("release", ALL)
def test_subcommands_have_their_old_flags_and_values(release):
    for line in lines(release, "commands.txt"):
        words, _, flags = line.partition(":")
        command = main
        for word in words.split()[1:]:
            command = command.get_command(click.Context(command), word)
            assert command, f"{words} is gone"
        options = {flag: each for each in command.params for flag in (*each.opts, *each.secondary_opts)}
        for flag, _, values in (each.partition("=") for each in shlex.split(flags)):
            assert flag in options, f"{words} {flag} is gone"
            choices = getattr(options[flag].type, "choices", None) or getattr(options[flag].type, "known", None)
            if values and choices and not callable(choices):
                assert set(values.split("|")) <= set(map(str, choices)), f"{words} {flag}"


def test_removed_public_names_are_in_the_upgrade_notes():
    public = {line.partition("(")[0] for release in ALL for line in lines(release, "api.txt")}
    notes = (ROOT / "docs" / "upgrading.md").read_text()
    assert [name for name in sorted(REMOVED & public) if name.removeprefix("hpcdist.") not in notes] == []


def test_an_old_name_warns_at_the_callers_line_and_names_its_replacement():
    sys.modules.pop("hpcdist.faults.keeper", None)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        from hpcdist.faults.keeper import Hopeless
    from hpcdist.faults.quorum_server import AbortRound

    assert Hopeless is AbortRound
    assert {(each.category, each.filename) for each in caught} == {(HpcdistDeprecationWarning, __file__)}
    assert str(caught[0].message) == "hpcdist.faults.keeper is deprecated; use hpcdist.faults.quorum_server"
    assert str(caught[-1].message).endswith("use hpcdist.faults.quorum_server.AbortRound")


def test_a_name_that_never_existed_is_still_an_error():
    with pytest.raises(ImportError):
        from hpcdist.selection import nothing  # noqa: F401
    with pytest.raises(AttributeError, match=r"'hpcdist\.checkpoint' has no attribute 'nothing'"):
        _ = importlib.import_module("hpcdist.checkpoint").nothing


def test_no_alias_hides_a_module_that_exists():
    existing = {each.name for each in pkgutil.walk_packages([str(ROOT / "hpcdist")], "hpcdist.")}
    assert [old for old in ALIASES if f"hpcdist.{old}" in existing] == []


@pytest.mark.sampled
@pytest.mark.parametrize(("program", "replacement"), PROGRAMS.items())
def test_old_programs_start_and_name_their_replacement(program, replacement):
    done = subprocess.run([sys.executable, "-m", f"hpcdist.{program}", "--help"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert f"use `hpcdist {replacement}`" in done.stdout


@pytest.mark.soak
def test_the_old_benchmark_program_warns_under_its_old_name(tmp_path):
    done = subprocess.run(
        [sys.executable, "-m", "hpcdist.bench", "table"], capture_output=True, text=True, cwd=tmp_path
    )
    assert "python -m hpcdist.bench is deprecated" in done.stderr
