"""Names that are imported on demand behave as they did when they were imported at once."""

import copy

import hpcdist
from hpcdist.models import MODELS, ConvNet


def test_the_models_are_a_dict():
    assert isinstance(MODELS, dict)
    assert [*reversed(MODELS)] == [*MODELS][::-1]
    assert all(map(callable, reversed(MODELS.values())))
    for table in ({**MODELS}, MODELS.copy(), MODELS | {}, {} | MODELS, dict(MODELS.items()), copy.copy(MODELS)):
        assert table == MODELS
        assert table.pop("convnet") is MODELS.get("convnet") is ConvNet


def test_the_codecs_need_no_import(monkeypatch):
    monkeypatch.delattr(hpcdist, "codecs")
    assert hpcdist.codecs.CODECS
