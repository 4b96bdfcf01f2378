"""`hpcdist cluster`, with its deprecated subcommand `report`, which needs the benchmarks of a higher layer."""

from hpcdist.cli.old_programs import report
from hpcdist.cluster.command import cluster

cluster.add_command(report)
