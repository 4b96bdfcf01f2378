"""A fixture that hides the selection table of the environment."""

import pytest

from hpcdist.collectives.choose.auto import ENVIRONMENT


@pytest.fixture(autouse=True)
def no_environment(monkeypatch):
    monkeypatch.delenv(ENVIRONMENT, raising=False)
