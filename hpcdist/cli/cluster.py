"""The `hpcdist cluster` command group, plus its deprecated subcommand `report`.

`report` is added here because it imports the benchmarks, which the `hpcdist.tools.cluster` package must not import.
"""

from hpcdist.cli.old_programs import report
from hpcdist.tools.cluster.command import cluster

cluster.add_command(report)
