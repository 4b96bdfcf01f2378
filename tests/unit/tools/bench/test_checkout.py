"""Reports name the commit that they measured."""

import json

from hpcdist import __version__
from hpcdist.tools.bench.harness.checkout import code_version, git
from hpcdist.tools.bench.harness.draft import Draft
from hpcdist.tools.bench.overlap.report import KIND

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


def test_the_commit_follows_the_date_and_older_reports_load(tmp_path):
    older = {"machine": {"versions": {"hpcdist": "0.1.0"}}}
    (tmp_path / "overlap.json").write_text(json.dumps({"version": 2, "parts": {"older": older}}))
    draft = Draft(KIND, tmp_path)
    part = draft.start("newer")
    part.take(KIND.part(machine={"versions": {"hpcdist": __version__}}))
    draft.write()
    text = (tmp_path / "overlap.md").read_text()
    assert part.code_version.startswith(VERSION)
    assert f"- newer: {part.start_time}, {part.code_version}.\n" in text
    assert "- older: hpcdist 0.1.0.\n" in text
