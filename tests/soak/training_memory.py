"""Compare the peak memory of `hpcdist train` with that of DDP on Gloo, as whole jobs that train distilgpt2."""

import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import click
import psutil

from hpcdist.sweep.timing import whole_jobs
from hpcdist.tools.bench import distilgpt2
from hpcdist.tools.bench.harness.processes import HPCDIST, Process, output_tail
from hpcdist.tools.bench.harness.report import ratio
from hpcdist.util.sampling import Spread
from soak import reports

RANKS = 2
STEPS = 3
INTERVAL = 0.05  # seconds between samples
MODEL = distilgpt2.__file__
TRAIN = (
    f"run -n {RANKS} -- hpcdist train --model {MODEL}:model --data {MODEL}:short_steps --batch {2 * RANKS} "
    f"--epochs {STEPS} --optimizer adamw --learning-rate 1e-5 --weight-decay 0.01 --warmup 0 --lr-schedule constant"
)
DDP = f"""
import torch
import torch.distributed as dist
from hpcdist.tools.bench import distilgpt2

dist.init_process_group("gloo")
samples = distilgpt2.short_steps()[0][dist.get_rank() :: {RANKS}]
tokens = torch.stack([sample["input_ids"] for sample in samples])
model = distilgpt2.model()
ddp = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5, fused=True)
for _ in range({STEPS}):
    ddp.train()(input_ids=tokens, labels=tokens).loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    with torch.no_grad():
        model.eval()(input_ids=tokens, labels=tokens)
if dist.get_rank() == 0:
    torch.save([model.state_dict(), optimizer.state_dict()], "checkpoint.pt")
dist.barrier()
dist.destroy_process_group()
"""
COMMANDS = {
    "hpcdist": [*HPCDIST, *TRAIN.split()],
    "DDP": [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={RANKS}", "ddp.py"],
}
METHOD = f"""\
Each side is a whole job on {RANKS} ranks, started from its command line. It trains distilgpt2 with AdamW for
{STEPS} steps of 128 tokens per rank, evaluates after each step, and saves one checkpoint. DDP has fused AdamW and
`gradient_as_bucket_view`. Every {INTERVAL * 1e3:.0f} ms, the anonymous and shared memory (PSS) of all processes
below the launcher is summed. The peak is divided by the number of ranks. The two sides alternate. Figures are medians,
with the 10th to 90th percentile of the paired ratios.
"""


def job_bytes(launcher):
    """Return the anonymous and shared memory of the launcher's descendants. Shared pages count once."""
    total = 0
    for process in launcher.children(recursive=True):
        with suppress(OSError):  # the process has exited
            for line in Path(f"/proc/{process.pid}/smaps_rollup").read_text().splitlines():
                if line.startswith(("Pss_Anon:", "Pss_Shmem:")):
                    total += 1024 * int(line.split()[1])
    return total


def peak_per_rank(side):
    """Run one side's job, and return its peak in MiB per rank."""
    with tempfile.TemporaryDirectory() as name, tempfile.TemporaryFile("w+") as log:
        folder = Path(name)
        (folder / "ddp.py").write_text(DDP)
        job = Process(COMMANDS[side], {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}, folder)
        peak = 0
        with job.running(log, subprocess.STDOUT) as launcher:
            while launcher.poll() is None:
                peak = max(peak, job_bytes(psutil.Process(launcher.pid)))
                time.sleep(INTERVAL)
        if launcher.returncode:
            log.seek(0)
            raise click.ClickException(f"{side} exited with {launcher.returncode}: {output_tail(log.read())}")
    return peak / RANKS / 2**20


@click.command(help=__doc__)
@click.option("--pairs", type=click.IntRange(1), default=3)
@click.option("--out", type=Path, required=True)
def main(pairs, out):
    lines = reports.heading("Peak memory of training", "make bench-step")
    jobs = whole_jobs({side: partial(peak_per_rank, side) for side in COMMANDS}, pairs)
    peaks = {side: [peak for _, peak in results] for side, results in jobs.items()}
    medians = [f"{Spread.of(peaks[side]).median:,.0f}" for side in COMMANDS]
    row = [pairs, *medians, ratio(peaks["hpcdist"], peaks["DDP"])["text"]]
    lines += [METHOD, *reports.table(["Pairs", "hpcdist, MiB per rank", "DDP, MiB per rank", "Ratio"], [row])]
    out.write_text("\n".join(lines))
    click.echo(lines[-2])


if __name__ == "__main__":
    main()
