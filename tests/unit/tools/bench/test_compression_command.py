"""The compression benchmark limits the rate of virtual links only."""

import pytest
from click.testing import CliRunner

from hpcdist.tools.bench import compression


@pytest.mark.parametrize(("launcher", "rates"), [(None, [50_000_000]), ("srun", [])])
def test_real_hosts_are_never_throttled(tmp_path, monkeypatch, launcher, rates):
    measures = []

    def measure_on(report, measure, *places):
        report.has_measured = True
        measures.append(measure)

    monkeypatch.setattr(compression, "started", lambda environment: launcher)
    monkeypatch.setattr(compression, "measure_on", measure_on)
    done = CliRunner().invoke(compression.command, ["--rates", "50mbit", "--out", str(tmp_path)])
    assert done.exit_code == 0, done.output
    assert [[*measure.keywords["rates"]] for measure in measures] == [rates]
