"""Train and resume in new processes, and check which of hpcdist's modules they import."""

import subprocess
import sys
from pathlib import Path

SIDE_TOOLS = ("tools", "controller", "faults", "simulate", "sweep", "checkpoint.tool")
UNUSED_FEATURES = (
    *("train.asynchrony", "parallel", "graph", "codecs", "checkpoint.partner", "train.dry_run"),
    *(
        "collectives.run.gpu",
        "collectives.run.bind",
        "collectives.run.library.nccl",
        "device.cuda",
        "data.importing",
        "data.tables.table_files",
    ),
    *("data.workers", "data.from_code", "data.encoding", "models.convnet", "models.transformer", "algorithms.rails"),
    *("checkpoint.collective", "train.output.tensorboard", "optim.noise", "algorithms.mistakes"),
    *("train.step.codec_report", "train.data_copies", "collectives.run.explicit.thread"),
    *("train.data_code", "train.data_evaluation", "train.back_end"),
)

TRAIN = """
import os, sys
from pathlib import Path
from hpcdist.cli.main import main

try:
    main()
finally:
    Path(f"{os.getpid()}.modules").write_text(" ".join(sys.modules))
"""


def check_imports(folder: Path, ranks: int, most: int, *options: str) -> None:
    """Check that no rank imports a side tool, an unused feature, or more than `most` modules."""
    launch = [sys.executable, "-m", "hpcdist", "run", "-n", str(ranks), "--", sys.executable, "-c", TRAIN]
    train = ["train", *options, "--out", "run", "--checkpoint-every", "20", "--resume", "auto"]
    for epochs in ("1", "2"):
        done = subprocess.run([*launch, *train, "--epochs", epochs], cwd=folder, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
    files = list(folder.glob("*.modules"))
    assert len(files) == 2 * ranks
    for file in files:
        loaded = {name.removeprefix("hpcdist.") for name in file.read_text().split() if name.split(".")[0] == "hpcdist"}
        unwanted = loaded & {*SIDE_TOOLS, *UNUSED_FEATURES}
        assert not unwanted, sorted(unwanted)
        assert len(loaded) <= most, f"{len(loaded)} modules"
