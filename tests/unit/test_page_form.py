"""Tests of the documentation test harness (command parsing and output matching) and of links in the pages."""

import re

import pytest
from support.pages import PAGES, ROOT, Command, commands, form, missing, programs

PAGE = """\
# A page

```python
# average.py
print(1)
```

```python
x = 1
```

```console
$ hpcdist show ring \\
      -n 4   # a comment
ring: 4 ranks
...
$ true
```

```console slurm
$ srun hostname
```

```python
y = x
```
"""


def test_commands_are_parsed_with_line_numbers_and_expected_output(tmp_path):
    page = tmp_path / "page.md"
    page.write_text(PAGE)
    first, second = commands(page)
    assert first == Command(13, "hpcdist show ring -n 4", ("ring: 4 ranks", "..."))
    assert second == Command(17, "true", ())
    assert [command.text for command in commands(page, "slurm")] == ["srun hostname"]
    assert programs(page) == ({"average.py": "# average.py\nprint(1)\n"}, "x = 1\n\ny = x\n")


@pytest.mark.parametrize(
    ("prints", "output", "lacking"),
    [
        (("predicted 1.5 us",), "predicted    1.5 us\n", None),
        (("predicted 1.5 us",), "predicted 1.6 us\n", "predicted 1.5 us"),
        (("predicted 1.5 us",), "predicted 1.5 ms\n", "predicted 1.5 us"),
        (("step 4 ...",), "step 45 of 90\n", "step 4 ..."),
        (("...", "step 90 ..."), "step 45 of 90\nstep 90 of 90\n", None),
        (("loss 0.2000, accuracy 93.04 %",), "loss 0.2003, accuracy 93.31 %\n", None),
        (("loss 0.2000",), "loss 0.2500\n", "loss 0.2000"),
        (("accuracy 93.04 %",), "accuracy 96.39 %\n", "accuracy 93.04 %"),
        (("30 interleavings checked, in 0.2 s",), "30 interleavings checked, in 5.5 s\n", None),
        (("3 interleavings checked, in 1 s",), "4 interleavings checked, in 1 s\n", "3 interleavings checked, in 1 s"),
        (("a", "b"), "a\nc\n", "b"),
        (("a", "...", "d"), "a\nb\nc\nd\n", None),
        (("a",), "a\nb\n", "(nothing more)"),
        (("a", "..."), "a\nb\n", None),
        (("wrote /tmp/...",), "wrote /tmp/x\n", None),
        ((), "anything\n", None),
        (("a",), "", "a"),
    ],
)
def test_output_mismatch_is_detected(prints, output, lacking):
    assert missing(prints, output) == lacking


def test_names_are_compared_even_if_numbers_are_not():
    assert missing(("float32 on rank 3",), "float32 on rank 2\n", compare_numbers=False) is None
    assert missing(("float32 on rank 3",), "float64 on rank 3\n", compare_numbers=False)


def test_a_sweep_row_keeps_its_sizes_and_counts_of_wrong_elements():
    row = "  1024  256  float  sum  -1  18610.2  5.50e-05  5.50e-05  0  4.58  0.223  0.223  7"
    assert form(row) == "1024 256 float sum -1 * 0 * 7"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_relative_links_point_to_existing_files(page):
    links = re.findall(r"\]\(([^)#\s]+)[^)]*\)", page.read_text())
    missing = [link for link in links if "://" not in link and not (page.parent / link).exists()]
    assert not missing


def test_the_index_of_the_job_scripts_is_complete():
    listed = set(re.findall(r"`([\w-]+\.(?:py|sbatch))`", (ROOT / "jobscripts" / "README.md").read_text()))
    assert listed == {path.name for pattern in ("*.py", "*.sbatch") for path in (ROOT / "jobscripts").glob(pattern)}


@pytest.mark.parametrize("name", ["results.md", "predicting.md"])
def test_each_report_is_cited_with_the_version_that_it_measured(name):
    version = r"\d+\.\d+\.\d+(?:\.dev\d+)?"
    [line] = re.findall(r"^Measured: (.*) with Open MPI", (ROOT / "docs/results.md").read_text(), re.MULTILINE)
    links = re.findall(r"\]\((\.\./results/.+?\.md)\)", (ROOT / "docs" / name).read_text())
    assert links
    for link in links:
        measured = re.findall(f"hpcdist ({version})", (ROOT / "docs" / link).read_text())
        assert measured or link.endswith("README.md"), link
        assert set(measured) <= set(re.findall(version, line)), link
