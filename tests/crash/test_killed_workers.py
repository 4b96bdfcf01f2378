"""Workers of a run with a preset are killed while it learns: the others end, and what they did can be repeated."""

import json
import random
import subprocess
import sys
import time

import psutil
import pytest
from matrix import WHOLE

from hpcdist.asynchrony.presets import PRESETS
from hpcdist.faults.command import launched
from hpcdist.faults.strike import ranks_of

pytestmark = pytest.mark.digits

TRAIN = [sys.executable, "-m", "hpcdist", "train"]
LIMIT = 240  # seconds in which all must have ended


def trained(folder, ranks, kills, *options):
    """Start a run, kill ranks once it has made so many decisions, and wait for the others; (exit code, output)."""
    argv, where = launched(ranks, [*TRAIN, "--out", str(folder), *options])
    log = folder / "decisions.jsonl"
    with subprocess.Popen(argv, env=where, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as job:
        try:
            for rank, lines in sorted(kills.items(), key=lambda each: each[1]):
                while job.poll() is None and (not log.exists() or log.read_text().count("\n") < lines):
                    time.sleep(0.01)
                if job.poll() is None:
                    ranks_of(job.pid)[rank].kill()
            said, _ = job.communicate(timeout=LIMIT)
        except (KeyError, psutil.Error):  # it has ended meanwhile
            said, _ = job.communicate(timeout=LIMIT)
        finally:
            job.kill()
    return job.returncode, said


def see(folder, seed):
    draw = random.Random(seed)
    ranks, preset = draw.choice([4, 5, 6]), draw.choice([*PRESETS])
    kills = {rank: draw.randrange(5, 120) for rank in draw.sample(range(1, ranks), draw.randrange(1, ranks - 1))}
    spares = str(draw.randrange(0, min(2, ranks - 2) + 1))
    _, said = trained(folder / "run", ranks, kills, "--preset", preset, "--epochs", "3", "--spares", spares)
    assert "complete after" in said, f"seed {seed}, {preset}, {ranks} ranks, killed {kills}:\n{said}"
    log = folder / "run" / "decisions.jsonl"
    trained(folder / "again", 2, {}, "--replay", str(log))
    ends = [json.loads((folder / name / "decisions.jsonl").read_text().splitlines()[-1]) for name in ("run", "again")]
    assert ends[0] == ends[1], f"seed {seed}, {preset}"


@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.long), 1])
def test_the_others_end_and_the_run_is_repeated(tmp_path, seed):
    see(tmp_path, seed)


@pytest.mark.long
@pytest.mark.limit(1200)
@pytest.mark.parametrize("first", range(100, 160 if WHOLE else 105, 5))
def test_more_of_them(tmp_path, first):
    for seed in range(first, first + 5):
        see(tmp_path / str(seed), seed)


@pytest.mark.long
def test_the_death_of_the_only_server_ends_all_with_one_message_and_the_run_goes_on(tmp_path):
    options = ["--preset", "server", "--epochs", "4", "--checkpoint-every", "20"]
    code, said = trained(tmp_path, 4, {0: 400}, *options)
    assert code != 0
    assert said.count("rank 0, which served parameters that no other rank has, is lost") == 1, said
    code, said = trained(tmp_path, 4, {}, *options, "--resume", "auto")
    assert "complete after" in said
    assert "resumed from" in said


@pytest.mark.long
def test_when_all_workers_are_killed_what_they_learnt_is_kept(tmp_path):
    options = ["--preset", "local-sgd", "--epochs", "4"]
    code, said = trained(tmp_path, 3, {1: 30, 2: 31}, *options)
    assert code != 0
    assert "all workers are lost; go on with --resume auto" in said
    code, said = trained(tmp_path, 3, {}, *options, "--resume", "auto")
    assert "complete after" in said
    assert "resumed from" in said
