"""The recipes of docs/models-and-data.md: they run and resume, and their first losses are a plain PyTorch loop's."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from support.pages import HPCDIST, ROOT, blocks

from hpcdist.checkpoint import committed, inspect, read
from hpcdist.sgd.order import Sampler
from hpcdist.train.output import log
from hpcdist.util.user_code import call_seeded, seed_generators

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.soak, pytest.mark.limit(1800)]

RESNET, LORA, UNET = (
    shlex.split(re.search(r"hpcdist train .*", text.replace("\\\n", " "), re.DOTALL)[0])
    for _, text in blocks(ROOT / "docs/models-and-data.md", "sh")
    if "jobscripts/torch_" in text
)
FEW_IMAGES = "--batch 24 --accumulate 2 --steps 20 --eval-every 20 --data-workers 1"
FEW_TOKENS = "--batch 3 --accumulate 1 --warmup 1 --lr-schedule constant --eval-every 99"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # Transformers would mistake the checkout's folder `kernels` for its optional package.
    monkeypatch.setattr(sys, "path", [entry for entry in sys.path if Path(entry) != ROOT])
    Path("jobscripts").symlink_to(ROOT / "jobscripts")


def train(command, ranks, flags):
    """Run the page's command with further flags, which override its own, and return the losses."""
    words = [HPCDIST, "run", "-n", str(ranks), "--", *command, *flags.split()]
    process = subprocess.run(words, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    return [row.loss for row in log.read(Path(re.findall(r"--out (\S+)", flags)[0], "log.csv"))]


def assert_resumes(command, ranks, flags, step):
    whole = train(command, ranks, f"{flags} --checkpoint-every {step} --out whole")
    assert train(command, ranks, f"{flags} --out rest --resume whole/checkpoints/step-{step:08}") == whole[step:]
    first, second = (read(inspect(committed(Path(out, "checkpoints"))[-1])) for out in ("whole", "rest"))
    assert all(np.array_equal(values, second[name]) for name, values in first.items())
    return whole, first


def plain_losses(module, samples, loss_of, update, batch, ranks, parts):
    """Take three steps in one process, on the micro-batches and with the seeds that the ranks have."""
    losses = []
    for step in range(3):
        module.zero_grad()
        losses.append(0.0)
        indices = Sampler(len(samples), 0).indices(step * batch, batch)
        for number, piece in enumerate(np.split(indices, ranks * parts)):
            inputs = [(seed_generators(0, b"train", 0, index), samples[index])[1] for index in piece.tolist()]
            seed_generators(0, step, *divmod(number, parts))
            loss = loss_of(torch.utils.data.default_collate(inputs)) / (ranks * parts)
            loss.backward()
            losses[-1] += loss.item()
        update(step)
    return losses


@pytest.fixture
def images(folder, monkeypatch):
    image = pytest.importorskip("PIL.Image")
    pytest.importorskip("transformers")
    rng = np.random.default_rng(0)
    for split, count in (("train", 96), ("val", 12)):
        for number in range(count):
            pixels = rng.integers(0, 128, (10, 12, 3), np.uint8)
            pixels[..., number % 3] += 127
            Path("images", split, str(number % 3)).mkdir(parents=True, exist_ok=True)
            image.fromarray(pixels).resize((60, 50)).save(Path("images", split, str(number % 3), f"{number}.jpg"))
    monkeypatch.setenv("IMAGES", "images")
    monkeypatch.setenv("IMAGE_SIZE", "40")


@pytest.fixture
def text(folder):
    pytest.importorskip("peft")
    Path("text.txt").write_text((ROOT / "docs/algorithms.md").read_text()[:5000])


def test_resnet50_learns_and_resumes(images):
    losses, _ = assert_resumes(RESNET, 3, FEW_IMAGES, step=17)
    assert len(losses) == 20
    assert losses[-1] < losses[0]


def test_resnet50_matches_plain_pytorch(images):
    module = call_seeded("jobscripts/torch_resnet50.py:model", 0, classes=3)
    velocities = {parameter: torch.zeros_like(parameter) for parameter in module.parameters()}
    peak, warmup, decay = (
        float(RESNET[RESNET.index(f"--{flag}") + 1]) for flag in ("learning-rate", "warmup", "weight-decay")
    )

    @torch.no_grad()
    def lars(step):
        for weights, velocity in velocities.items():
            change, size, slope = weights.grad, weights.norm(), weights.grad.norm()
            if weights.ndim > 1:
                change = (change + decay * weights) * (0.001 * size / (slope + decay * size) if size * slope else 1)
            weights -= velocity.mul_(0.9).add_(change, alpha=peak * (step + 1) / warmup)

    def loss_of(batch):
        return torch.nn.functional.cross_entropy(module(batch["pixel_values"]).logits, batch["labels"])

    expected = plain_losses(module, call_seeded("jobscripts/torch_resnet50.py:data", 0)[0], loss_of, lars, 24, 3, 2)
    losses = train(RESNET, 3, f"{FEW_IMAGES} --steps 3 --precision float32 --out exact")
    assert losses == pytest.approx(expected, rel=2e-4)


def test_gpt2_with_lora_resumes_and_exports(text):
    """The run is short, because a step takes PyTorch many seconds on a CPU without bfloat16 instructions."""
    _, arrays = assert_resumes(LORA, 3, f"{FEW_TOKENS} --steps 4", step=3)
    assert {values.dtype.name for name, values in arrays.items() if name.startswith("buffers/")} == {"uint16"}
    subprocess.run([HPCDIST, "checkpoint", "export", "whole/checkpoints", "model.pt"], check=True)
    assert {tensor.dtype for tensor in torch.load("model.pt").values()} == {torch.bfloat16, torch.float32}


def test_gpt2_with_lora_matches_plain_pytorch(text, monkeypatch):
    monkeypatch.setenv("BASE_DTYPE", "float32")
    module = call_seeded("jobscripts/torch_lora.py:model", 0)
    rate = float(LORA[LORA.index("--learning-rate") + 1])
    optimizer = torch.optim.AdamW([each for each in module.parameters() if each.requires_grad], rate, weight_decay=1e-4)
    samples = call_seeded("jobscripts/torch_lora.py:data", 0)[0]
    expected = plain_losses(module, samples, lambda batch: module(**batch).loss, lambda _: optimizer.step(), 3, 3, 1)
    assert train(LORA, 3, f"{FEW_TOKENS} --steps 3 --out exact") == pytest.approx(expected, rel=2e-4)


def test_unet_learns_and_resumes():
    """test_scientific_models.py compares it with plain PyTorch."""
    subprocess.run([sys.executable, "jobscripts/torch_unet.py", "fields.h5"], check=True)
    losses, _ = assert_resumes(UNET, 3, "", step=70)
    assert len(losses) == 80
    assert losses[-1] < losses[0] / 4
