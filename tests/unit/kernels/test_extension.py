"""HPCDIST_COMPILED and a missing C extension."""

import sys

import pytest

from hpcdist.kernels import extension
from hpcdist.kernels.extension import ENGINE, SWITCH, load
from hpcdist.util import notes


@pytest.fixture
def missing(monkeypatch):
    monkeypatch.setitem(sys.modules, f"hpcdist.kernels.{ENGINE}", None)
    notes.forget()


@pytest.mark.compiled
@pytest.mark.parametrize(("switch", "is_loaded"), [("", True), ("1", True), ("0", False)])
def test_the_switch_selects_the_extension(monkeypatch, switch, is_loaded):
    monkeypatch.setenv(SWITCH, switch)
    module, error = load(ENGINE)
    assert (module is not None, error) == (is_loaded, None)


def test_another_value_is_an_error(monkeypatch):
    monkeypatch.setenv(SWITCH, "yes")
    assert load(ENGINE) == (None, f"{SWITCH} must be 0 or 1, not 'yes'")


@pytest.mark.parametrize(("switch", "warnings"), [("", 1), ("0", 0)])
def test_a_missing_extension_is_reported_once_unless_it_is_disabled(monkeypatch, missing, caplog, switch, warnings):
    monkeypatch.setenv(SWITCH, switch)
    assert load(ENGINE) == load(ENGINE) == (None, None)
    assert caplog.text.count("install a C compiler") == caplog.text.count("take several times as long") == warnings


def test_a_missing_extension_is_an_error_if_it_is_required(monkeypatch, missing):
    monkeypatch.setenv(SWITCH, "1")
    assert load(ENGINE).error.startswith(f"{SWITCH}=1, but there is no compiled code")


def test_an_extension_that_does_not_load_is_reported_with_the_loaders_error(monkeypatch, caplog, tmp_path):
    (tmp_path / "_damaged.so").touch()
    monkeypatch.setattr("hpcdist.kernels.__path__", [str(tmp_path)])
    monkeypatch.delenv(SWITCH, raising=False)
    assert load("_damaged") == (None, None)
    assert f"cannot be loaded ({tmp_path}/_damaged.so: " in caplog.text
    assert extension.RELINK in caplog.text
    assert "not built" not in caplog.text
