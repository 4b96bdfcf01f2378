"""The rows of the simulator's accuracy report, with simulations that have known errors."""

import json

from click.testing import CliRunner

from hpcdist.tools.bench import accuracy


def test_report_has_each_case_and_the_medians(tmp_path, monkeypatch):
    def curve(self):
        return [us * (1.1 if size >= 64 << 20 else 0.5) for size, us in zip(self.sizes, self.us, strict=True)]

    def step(self, constants=accuracy.CONSTANTS):
        return self.seconds * constants[0] / 2  # right at a GEMM efficiency of 0.5

    monkeypatch.setattr(accuracy.Curve, "simulate", curve)
    monkeypatch.setattr(accuracy.Run, "simulate", step)
    done = CliRunner().invoke(accuracy.command, ["--out", str(tmp_path)])
    assert done.exit_code == 0, done.output
    gpus, cpus, steps, held_out = (
        each["rows"] for each in json.loads((tmp_path / "accuracy.json").read_text())["sections"].values()
    )
    assert len(gpus[:-1] + cpus[:-1]) == len(accuracy.published().curves)
    assert (gpus[0]["from 64 MiB"], gpus[0]["all sizes"], gpus[0]["worst"]) == ("10%", "50%", "-50% at 512 B")
    assert cpus[-1] == {"median from 64 MiB": "10.0%", "median over all sizes": "50.0%"}
    assert gpus[-1]["median from 64 MiB, unrestricted"] == "10.0%"
    assert [row["case"] for row in held_out] == ["4 H100: allreduce"]
    assert [row["run"] for row in steps[:-1]] == [run.name for run in accuracy.published().runs]
    assert steps[-1]["median error"] == f"{1 - accuracy.CONSTANTS[0] / 2:.1%}"
    assert (steps[-1]["median, left out"], steps[-1]["best GEMM efficiency"]) == ("0.0%", "0.50")
