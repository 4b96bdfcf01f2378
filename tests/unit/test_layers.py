"""Tests that the import linter's contracts detect upward imports and import cycles."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

pytest.importorskip("importlinter", reason="needs import-linter from the lint extra")


@pytest.fixture
def house(tmp_path):
    """Copy the package and the linter's contracts to a temporary directory."""
    shutil.copytree(ROOT / "hpcdist", tmp_path / "hpcdist", ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    return tmp_path


def lint(house):
    """Run the import linter and return (exit code, output)."""
    program = "import sys; sys.path.insert(0, '.'); from importlinter.cli import lint_imports_command as lint; lint()"
    done = subprocess.run(
        [sys.executable, "-c", program, "--no-cache"], cwd=house, capture_output=True, text=True, check=False
    )
    return done.returncode, done.stdout + done.stderr


def test_unmodified_package_passes_the_linter(house):
    code, said = lint(house)
    assert code == 0, said
    assert "0 broken" in said


def test_import_from_a_higher_layer_is_detected(house):
    with (house / "hpcdist/util/sizes.py").open("a") as module:
        module.write("\nfrom hpcdist.transport import threads\n")
    code, said = lint(house)
    assert code == 1
    assert "imports point down BROKEN" in said
    assert "hpcdist.util is not allowed to import hpcdist.transport" in said


def test_import_inside_a_function_is_detected(house):
    with (house / "hpcdist/schedule/ir.py").open("a") as module:
        module.write("\ndef late():\n    from hpcdist.simulate import cost\n    return cost\n")
    assert "hpcdist.schedule is not allowed to import hpcdist.simulate" in lint(house)[1]


def test_import_cycle_within_a_package_is_detected(house):
    with (house / "hpcdist/schedule/ir.py").open("a") as module:
        module.write("\nfrom hpcdist.schedule import verify\n")
    assert "no import cycles within a package BROKEN" in lint(house)[1]


def test_module_without_a_layer_is_detected(house):
    (house / "hpcdist/cellar.py").write_text('"""No layer has it."""\n')
    code, said = lint(house)
    assert code != 0
    assert "cellar" in said


def test_only_allowlisted_modules_use_dynamic_imports():
    """The linter cannot see imports made with `import_module`."""
    files = (path for path in (ROOT / "hpcdist").rglob("*.py") if "import_module(" in path.read_text())
    doors = {
        "collectives/nccl.py",
        "__init__.py",
        "compat/importer.py",
        "util/lazy_group.py",
        "util/lazy.py",
        "bench/all_reports.py",
    }
    torch = {"checkpoint/tool/export.py", "checkpoint/state_dicts.py", "checkpoint/extra_state.py"}
    users_modules = {"controller/shipping.py"}
    assert {path.relative_to(ROOT / "hpcdist").as_posix() for path in files} == doors | torch | users_modules
