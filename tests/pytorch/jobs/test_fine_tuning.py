"""`hpcdist train` fine-tunes a downloaded Hugging Face model, survives a kill, and exports it for Transformers."""

import json
import subprocess
import sys
import time

import pytest
from support.crash.job import log

from hpcdist.faults.injection.injector import ranks_of

pytestmark = [pytest.mark.soak, pytest.mark.limit(1200)]

MODEL = "distilbert/distilgpt2"
HPCDIST = [sys.executable, "-m", "hpcdist"]
CODE = f"""
import this
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

def model():
    return AutoModelForCausalLM.from_pretrained("{MODEL}")

def data():
    text = "".join(this.d.get(letter, letter) for letter in this.s)
    tokens = torch.tensor(AutoTokenizer.from_pretrained("{MODEL}")(text).input_ids[:192]).view(-1, 16)
    samples = [{{"input_ids": each, "labels": each}} for each in tokens]
    return samples, [{{**each}} for each in samples[:2]]

def texts():
    lines = "".join(this.d.get(letter, letter) for letter in this.s).splitlines()[2:]
    tokens = AutoTokenizer.from_pretrained("{MODEL}")(lines).input_ids
    samples = [{{"input_ids": each, "labels": each}} for each in tokens]
    return samples[:6], samples[6:]

def without_dropout():
    return AutoModelForCausalLM.from_pretrained("{MODEL}", resid_pdrop=0, embd_pdrop=0, attn_pdrop=0)
"""
SETTINGS = "--model gpt.py:model --data gpt.py:data --optimizer adamw --learning-rate 5e-5 --warmup 0 --batch 4"


def start(folder, out, *options):
    train = [*HPCDIST, "train", *SETTINGS.split(), "--epochs", "3", "--checkpoint-every", "3", "--keep", "1"]
    command = [*HPCDIST, "run", "-n", "2", "--", *train, "--checkpoint-mode", "wait", "--out", out, *options]
    return subprocess.Popen(command, cwd=folder)


def test_killed_run_resumes_to_the_same_bits_and_its_export_loads(tmp_path):
    transformers = pytest.importorskip("transformers")
    (tmp_path / "gpt.py").write_text(CODE)
    assert start(tmp_path, "whole").wait() == 0
    job = start(tmp_path, "killed")
    while not (tmp_path / "killed" / "checkpoints" / "step-00000003").exists():
        assert job.poll() is None
        time.sleep(0.01)
    ranks_of(job.pid)[1].kill()
    assert job.wait() != 0
    assert start(tmp_path, "killed", "--resume", "auto").wait() == 0
    files = [tmp_path / out / "model.safetensors" for out in ("whole", "killed")]
    for file in files:
        subprocess.run([*HPCDIST, "checkpoint", "export", file.parent / "checkpoints", file], check=True)
    assert files[0].read_bytes() == files[1].read_bytes()

    transformers.AutoConfig.from_pretrained(MODEL).save_pretrained(files[1].parent)
    model, problems = transformers.AutoModelForCausalLM.from_pretrained(files[1].parent, output_loading_info=True)
    assert not any(problems.values())
    functions = {}
    exec(CODE, functions)
    losses = [model(**{k: v[None] for k, v in each.items()}).loss.item() for each in functions["data"]()[1]]
    assert sum(losses) / 2 == pytest.approx(float(log(tmp_path / "killed")[-1]["test_loss"]), rel=1e-4)


def test_texts_of_different_lengths_have_the_same_test_loss_on_any_number_of_ranks(tmp_path):
    transformers = pytest.importorskip("transformers")
    (tmp_path / "gpt.py").write_text(CODE)
    settings = "--model gpt.py:without_dropout --data gpt.py:texts --optimizer sgd --learning-rate 1e-3 --warmup 0"
    found = []
    for ranks in "123":
        train = [*HPCDIST, "train", *settings.split(), "--batch", "4", "--epochs", "1", "--out", ranks]
        subprocess.run([*HPCDIST, "run", "-n", ranks, "--", *train], cwd=tmp_path, check=True)
        found.append(json.loads((tmp_path / ranks / "summary.json").read_text())["test_loss"])
    print("test losses", found)
    assert found == pytest.approx([found[0]] * 3, rel=1e-5)

    file = tmp_path / "export" / "model.safetensors"
    transformers.AutoConfig.from_pretrained(MODEL).save_pretrained(file.parent)
    subprocess.run([*HPCDIST, "checkpoint", "export", tmp_path / "3" / "checkpoints", file], check=True)
    model, functions = transformers.AutoModelForCausalLM.from_pretrained(file.parent), {}
    exec(CODE, functions)
    texts = [functions["torch"].tensor([each["labels"]]) for each in functions["texts"]()[1]]
    total = sum(model(each, labels=each).loss.item() * (each.numel() - 1) for each in texts)
    assert total / sum(each.numel() - 1 for each in texts) == pytest.approx(found[2], rel=1e-4)
