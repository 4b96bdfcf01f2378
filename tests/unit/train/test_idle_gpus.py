"""Training on CPUs says so if it sees a GPU."""

from pathlib import Path

import pytest
from support.commands import cli_output

from hpcdist.device import driver
from hpcdist.train.command import train


@pytest.mark.parametrize(
    ("visible", "flags", "warns"),
    [("0,1", [], True), ("0,1", ["--study", "out"], True), ("0,1", ["--device", "cpu"], False), ("", [], False)],
)
def test_the_trainer_warns_unless_a_device_was_chosen(monkeypatch, tmp_path, visible, flags, warns):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    monkeypatch.setattr(driver, "gpus_present", lambda: True)
    monkeypatch.setattr(driver, "Path", lambda _: Path(tmp_path))
    output = cli_output(train, "--data", "teacher", "--dry-run", *flags)
    assert ("training on CPUs, although a GPU is visible" in output) == warns
