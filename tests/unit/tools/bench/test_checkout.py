"""Reports name the commit that they measured."""

from hpcdist import __version__
from hpcdist.tools.bench.harness.checkout import code_version, git

VERSION = f"hpcdist {__version__}"


def commit(root, file):
    (root / file).parent.mkdir(exist_ok=True)
    (root / file).touch()
    git("init", root=root)
    git("add", file, root=root)
    git("-c", "user.name=test", "-c", "user.email=test@example.org", "commit", "-m", "Add a file", root=root)
    return git("rev-parse", "--short", "HEAD", root=root).decode().strip()


def test_only_changes_to_the_code_are_noted(tmp_path):
    clean = f"{VERSION} at {commit(tmp_path, 'hpcdist/_version.py')}"
    (tmp_path / "report.md").touch()
    assert code_version(tmp_path) == clean
    (tmp_path / "hpcdist/_version.py").write_text("changed")
    assert code_version(tmp_path) == f"{clean} with uncommitted changes"


def test_the_commit_of_another_project_is_not_named(tmp_path):
    assert code_version(tmp_path) == VERSION
    commit(tmp_path, "site-packages/other.py")
    assert code_version(tmp_path) == code_version(tmp_path / "site-packages") == VERSION
