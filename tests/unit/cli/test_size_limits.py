"""Oversized requests are refused in one line, and large realistic ones are not."""

from functools import partial

import pytest
from click.testing import CliRunner

from hpcdist import algorithms
from hpcdist.algorithms import limits
from hpcdist.cli.main import main
from hpcdist.schedule import cost
from hpcdist.util.host import cgroups


@pytest.fixture(autouse=True)
def four_gigabytes(monkeypatch):
    monkeypatch.setattr(cgroups, "allocatable_memory", lambda: 4 << 30)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("show ring -n 100000", "1e+08 transfers that can be printed"),
        ("show direct -n 6000", "of memory"),
        ("show sparing:1 -n 100000", "sparing"),
        ("show two_shot:999999999 -n 4", "at most 262144 pieces"),
        ("show double_binary_trees:999999999 -n 4", "1 to 4096 blocks"),
        ("verify ring -n 1-100000", "at most 3e+08 can be verified"),
        ("verify tree -n 1-100000", "limit of 20 minutes"),
        ("verify halving_doubling -n 100000", "of memory"),
        ("predict -n 1000000000", "at most 16777216"),
        ("predict -n 10000000", "of memory"),
        ("pipeline show --schedule 1f1b --stages 1024 --micro-batches 4096", "limit on 1024 ranks is 2097152"),
        ("pipeline show --schedule interleaved:999999 --stages 1 --micro-batches 1", "is 131072"),
        ("pipeline show --schedule interleaved:999 --stages 1024 --micro-batches 1", "cells that can be printed"),
        ("pipeline show --schedule 1f1b --stages 64 --micro-batches 4096 --format picture", "for a picture"),
        ("pipeline predict --stages 1024 --micro-batches 4096", "the limit is 524288"),
        ("compression --nbytes 1TiB", "use a smaller --nbytes"),
    ],
)
def test_an_oversized_request_is_refused_in_one_line(command, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(main, command.split(), catch_exceptions=False)
    (line,) = result.output.splitlines()
    assert result.exit_code
    assert message in line
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("run -n 2 --restarts 1 --host-timeout nan -- true", "not a finite number"),
        ("doctor --timeout nan", "not a finite number"),
        ("pipeline predict --forward nan", "not a finite number"),
    ],
)
def test_an_impossible_value_is_refused(command, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(main, command.split(), catch_exceptions=False)
    assert result.exit_code
    assert message in result.output


@pytest.mark.parametrize(("name", "size"), [("ring", 3000), ("tree", 100000), ("halving_doubling", 4096)])
def test_large_schedules_are_within_the_limits(name, size):
    build = partial(algorithms.allreduce, name)
    limits.check_show(build, size)
    limits.check_verify(build, [*range(1, 601), size], cost.MAX_TRANSFERS)
    limits.check_predict(build, 1000000)


@pytest.mark.parametrize("name", ["ring", "direct", "circulant", "halving_doubling", "double_binary_trees"])
def test_the_estimate_of_the_transfers_is_close(name):
    schedule = algorithms.allreduce(name, 100)
    assert 0.5 < limits.estimate_transfers(schedule) / cost.count(schedule).messages.sum() < 2
