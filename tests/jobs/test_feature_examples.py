"""Run the examples in feature_examples/, which are too long for the manual, by the rules of its pages."""

from pathlib import Path

import pytest
from support.pages import check, prepare, programs, run

pytestmark = [pytest.mark.long, pytest.mark.soak, pytest.mark.limit(600)]

EXAMPLES = sorted(Path(__file__).with_name("feature_examples").glob("*.md"))


@pytest.mark.parametrize("page", EXAMPLES, ids=lambda page: page.stem)
def test_examples_run_and_print_what_they_show(page, tmp_path):
    prepare(page, tmp_path)
    check(page, tmp_path)
    if programs(page)[1]:
        run("hpcdist run -n 2 -- python snippets.py", tmp_path)
