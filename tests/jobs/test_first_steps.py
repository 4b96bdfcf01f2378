"""What a user of mpirun and PyTorch types first works, and the output is short."""

import json
import subprocess
import sys

import pytest
from click.testing import CliRunner

from hpcdist.cli.main import main
from hpcdist.train.settings import config_file

HPCDIST = sys.executable, "-m", "hpcdist"
SUM = """
import numpy as np
from mpi4py import MPI
import hpcdist

x = hpcdist.allreduce(MPI.COMM_WORLD, np.ones(9), algorithm="binary-blocks")
plan = hpcdist.plan(MPI.COMM_WORLD, x, algorithm="hierarchical:ring+halving-doubling")
plan()
if MPI.COMM_WORLD.rank == 0:
    print(x[0], plan.algorithm)
"""


def run(folder, *words):
    return subprocess.run([*HPCDIST, "run", *words], cwd=folder, capture_output=True, text=True, check=False)


def test_a_script_starts_as_under_mpirun_or_torchrun_and_algorithms_take_hyphens(tmp_path):
    (tmp_path / "mine.py").write_text(SUM)
    done = run(tmp_path, "--oversubscribe", "-np", "2", "mine.py")
    assert (done.returncode, done.stdout) == (0, "4.0 hierarchical:ring+halving_doubling\n"), done.stderr


@pytest.mark.parametrize("words", ["-n3", "--np 3", "--standalone --nproc_per_node=3", "--allow-run-as-root -np 3"])
def test_the_number_of_ranks_has_many_spellings(words):
    assert (
        main.get_command(None, "run")
        .make_context("run", [*words.split(), "true"], **main.context_settings)
        .params["ranks"]
        == 3
    )


@pytest.mark.digits
def test_training_takes_pytorchs_names_and_stores_its_own(tmp_path):
    flags = "--lr 0.02 --batch_size 64 --max-steps 2 --optimizer AdamW --precision bf16 --algorithm binary-blocks"
    done = run(tmp_path, "-n", "2", *HPCDIST, "train", *flags.split(), "--weight_decay", "0.5")
    assert done.returncode == 0, done.stderr
    expected = {"learning_rate": 0.02, "batch": 64, "steps": 2, "optimizer": "adamw", "precision": "bfloat16"}
    expected |= {"algorithm": "binary_blocks", "weight_decay": 0.5}
    assert expected.items() <= config_file.read(tmp_path / "run/config.toml").items()
    assert config_file.parse("lr = 1\nbatch-size = 8") == {"learning_rate": 1.0, "batch": 8}


@pytest.mark.parametrize("words", ["train --epoch 2", "sweep --min-bytes 2 --max-bytes 1", "trian"])
def test_a_usage_error_is_printed_once(tmp_path, words):
    done = run(tmp_path, "-n", "3", *HPCDIST, *words.split())
    assert done.returncode == 2
    assert done.stderr.count("Error:") == 1, done.stderr


def test_a_usage_error_of_another_rank_is_not_lost(tmp_path):
    script = f'[ "$RANK" = 0 ] || exec {" ".join(HPCDIST)} train --config absent.toml'
    done = run(tmp_path, "-n", "2", "sh", "-c", script)
    assert done.returncode == 2
    assert done.stderr.count("'absent.toml' does not exist") == 1


@pytest.mark.parametrize("name", ["train", "sweep"])
def test_help_is_short_and_names_every_option(name):
    short, full = (CliRunner().invoke(main, [name, flag]).output for flag in ("--help", "--help-all"))
    assert short.index(f"hpcdist run -n 4 -- hpcdist {name}") < short.index("Common options:")
    assert short.count("\n") < 90
    for option in main.get_command(None, name).params:
        assert option.hidden or all(option.opts[0] in text for text in (short, full))


AS_IF_LONG = "import hpcdist.cli.main as cli, hpcdist.sweep.printer as p; p.LIVE_AFTER = 0; cli.main()"


def test_a_sweep_with_a_result_file_prints_its_ranking_first_and_each_result_once(tmp_path):
    sweep = (
        "sweep --min-bytes 4096 --max-bytes 4096 --algorithm binary-blocks --no-library --json a.json --figure b.png"
    )
    done = run(tmp_path, "-n", "2", sys.executable, "-c", AS_IF_LONG, *sweep.split())
    assert done.returncode == 0, done.stderr
    lines = done.stdout.splitlines()
    assert sum(line.split()[:1] == ["4096"] or line.split()[:2] == ["#", "4096"] for line in lines) == 1
    assert done.stdout.index("# Fastest hpcdist algorithm") < done.stdout.index("# Algorithm: binary_blocks")
    assert lines[-1] == "# Wrote a.json, b.png"
    assert {row["algorithm"] for row in json.loads((tmp_path / "a.json").read_text())["results"]} == {"binary_blocks"}


def test_a_long_sweep_without_a_result_file_prints_its_results_as_they_are_measured(tmp_path):
    done = run(tmp_path, "-n", "2", sys.executable, "-c", AS_IF_LONG, "sweep", "-e", "8", "--algorithms", "ring")
    assert done.stdout.index("# Each result as it is measured") < done.stdout.index("# Algorithm: ring")
