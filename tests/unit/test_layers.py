"""The import layers are checked by `make lint`. This covers the imports that it cannot see."""

from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_only_allowlisted_modules_use_dynamic_imports():
    files = (path for path in (ROOT / "hpcdist").rglob("*.py") if "import_module(" in path.read_text())
    lazy = {
        "collectives/run/library/nccl.py",
        "__init__.py",
        "_version.py",
        "util/lazy.py",
    }
    torch = {
        "checkpoint/tool/export.py",
        "checkpoint/state_dicts.py",
        "checkpoint/nested.py",
        "sgd/loop/destinations.py",
    }
    users_modules = {"controller/shipping.py"}
    for_side_effects = {"data/chunks.py", "util/stop_request.py"}  # hdf5plugin's filters, and MPI_Init
    before_shutdown = {"collectives/call/blocking.py"}
    allowed = lazy | torch | users_modules | for_side_effects | before_shutdown
    assert {path.relative_to(ROOT / "hpcdist").as_posix() for path in files} == allowed
