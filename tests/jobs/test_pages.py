"""Run every command and program in the documentation as a reader would."""

import pytest
from support.pages import PAGES, ROOT, blocks, check, commands, prepare, programs, run

pytestmark = [pytest.mark.long, pytest.mark.limit(600)]

TESTED_ELSEWHERE = ("checkpoint-format.md",)  # its examples need a checkpoint: see test_checkpoint_format_page.py
SIDE_TOOLS = ("other-methods", "predicting", "results")
FIRST_PAGES = ("README", "tutorial", "measuring")
README = ROOT / "README.md"


def _marks(page):
    if page.stem in FIRST_PAGES:
        return []
    return [pytest.mark.soak if page.stem in SIDE_TOOLS else pytest.mark.sampled]


def _with(found):
    pages = [page for page in PAGES if page.name not in TESTED_ELSEWHERE and found(page)]
    cases = [pytest.param(page, marks=_marks(page)) for page in pages]
    return pytest.mark.parametrize("page", cases, ids=_name)


def _name(page):
    return str(page.relative_to(ROOT))


def _is_study(command):
    return "--study" in command.text


@_with(lambda page: any(commands(page)))
def test_commands_print_what_the_page_shows(page, tmp_path):
    prepare(page, tmp_path)
    check(page, tmp_path, only=lambda command: page != README or not _is_study(command))


def test_the_study_prints_what_the_readme_shows(tmp_path):
    """`make test` runs this alone, because a study adds long rounds on a busy machine."""
    prepare(README, tmp_path)
    check(README, tmp_path, only=_is_study)
    assert (tmp_path / "study/training.csv").exists()


@_with(lambda page: any(commands(page, "torch")))
def test_torch_programs_print_what_the_page_shows(page, tmp_path):
    pytest.importorskip("torch")
    prepare(page, tmp_path)
    check(page, tmp_path, "torch")


@_with(lambda page: any(commands(page, "gpu")))
def test_gpu_programs_print_what_the_page_shows(page, tmp_path):
    pytest.importorskip("cupy")
    prepare(page, tmp_path)
    check(page, tmp_path, "gpu")


@_with(lambda page: programs(page)[1])
def test_snippets_run_on_two_ranks(page, tmp_path):
    prepare(page, tmp_path)
    run("hpcdist run -n 2 -- python snippets.py", tmp_path)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "name", sorted(path.name for path in (ROOT / "jobscripts").glob("*.py") if "torch" not in path.name)
)
def test_example_programs_run_with_their_documented_commands(name, tmp_path):
    prepare(README, tmp_path)
    text = (ROOT / "jobscripts" / name).read_text()
    lines = [line for line in text.splitlines() if line.startswith(("hpcdist ", "python "))]
    assert lines
    checked_on_a_page = {command.text for page in PAGES for command in commands(page)}
    for line in lines:
        if line not in checked_on_a_page:
            run(line, tmp_path)


def test_the_slurm_page_quotes_the_plain_script():
    assert (ROOT / "jobscripts/plain.sbatch").read_text() in (ROOT / "docs/clusters.md").read_text()


def test_the_readme_quotes_the_example_programs():
    programs = "".join(path.read_text() for path in (ROOT / "jobscripts").glob("*.py"))
    quoted = [line.strip() for _, text in blocks(README, "py") for line in text.splitlines()]
    assert quoted
    assert [line for line in quoted if line != "..." and f"{line}\n" not in programs] == []
