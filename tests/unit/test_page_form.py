"""Tests of the documentation test harness (command parsing and output matching) and of links in the pages."""

import re

import pytest
from pages import PAGES, ROOT, Command, commands, form, missing, programs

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
        (("took 1.5 us",), "took    0.25 us\n", None),
        (("took 1.5 us",), "took 0.25 ms\n", "took 1.5 us"),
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


def test_digits_in_names_are_not_treated_as_numbers():
    assert form("float32  on rank 3") == "float32 on rank #"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_relative_links_point_to_existing_files(page):
    links = re.findall(r"\]\(([^)#\s]+)[^)]*\)", page.read_text())
    missing = [link for link in links if "://" not in link and not (page.parent / link).exists()]
    assert not missing
