"""Notes and warnings appear once, reach a command's summary, and are never lost."""

import logging

import pytest
from support.commands import python_output

from hpcdist.util import notes
from hpcdist.util.notes import Notebook, log_once, note

logger = logging.getLogger("hpcdist.somewhere")


@pytest.fixture(autouse=True)
def fresh():
    notes.forget()


def test_a_text_or_a_key_is_logged_once_under_the_callers_logger(caplog):
    for text, key in (("a", None), ("a", None), ("b 100 %", "key"), ("c", "key")):
        log_once(logger, text, key)
    assert caplog.record_tuples == [(logger.name, logging.WARNING, text) for text in ("a", "b 100 %")]


def test_a_notebook_stores_warnings_but_no_progress(caplog):
    with Notebook() as notebook:
        for _ in range(2):
            logger.warning("hpcdist: the server does not answer")
        logging.getLogger(notes.PROGRESS).warning("hpcdist: saving")
    logger.warning("later")
    assert list(notebook.stored) == ["the server does not answer"] * 2
    assert len(caplog.messages) == 4


def test_notes_wait_until_they_can_be_shown():
    shown = []
    with Notebook() as notebook:
        note("early")
        notebook.show_with(shown.append)
        note("late")
        notebook.receive(["early", "of another rank", "of another rank"])
    assert shown == ["early", "late", "of another rank"]


def test_a_note_that_no_rank_has_shown_is_logged(caplog):
    with Notebook() as notebook:
        notebook.receive(["rank 0 has shown this"])
        note("rank 0 has shown this")
        note("only here")
    note("outside")
    assert caplog.messages == ["only here", "outside"]


@pytest.mark.parametrize("configuration", ["", "logging.basicConfig(format='%(message)s')"])
def test_a_warning_reaches_stderr_once_with_or_without_a_handler(configuration):
    program = f"""
import logging, sys
from hpcdist.util.notes import Notebook
sys.stderr = sys.stdout
{configuration}
with Notebook(), Notebook():
    logging.getLogger("hpcdist.x").warning("once")
"""
    assert python_output(program) == "once\n"
