"""A finished cache entry stays the same file."""

import errno
import os

import pytest

from hpcdist.data import validation_cache
from hpcdist.data.dataset import BlockSummary
from hpcdist.util import caches


@pytest.fixture(params=["links", "no links", "abandoned lock"])
def entry(request, tmp_path, monkeypatch):
    def refuse(*paths):
        raise OSError(errno.EPERM, "no hard links")

    if request.param != "links":
        monkeypatch.setattr(os, "link", refuse)
    if request.param == "abandoned lock":
        monkeypatch.setattr(caches, "LOCK_TIMEOUT", 0.01)
        (tmp_path / ".entry.lock").mkdir()
    return tmp_path / "entry"


@pytest.mark.parametrize("is_untrusted", [False, True])
def test_the_first_job_to_finish_wins(entry, is_untrusted):
    def slowly(draft):
        caches.cached_file(entry, lambda other: other.write_text("fast"))
        draft.write_text("slow")

    if is_untrusted:
        entry.touch()
        entry.chmod(0o666)
    assert caches.cached_file(entry, slowly).read_text() == "fast"
    assert [*entry.parent.iterdir()] == [entry]


def test_only_a_damaged_validation_is_replaced(entry):
    entry.write_text("[{")
    for digest in ("first", "second"):
        validation_cache.store(entry, [BlockSummary(digest, 1)])
    assert validation_cache.load(entry) == [BlockSummary("first", 1)]
