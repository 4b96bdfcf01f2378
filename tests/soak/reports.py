"""Markdown for the reports that the long seeded runs write to results/."""

import os

from hpcdist.tools.bench.harness.checkout import code_version
from hpcdist.tools.bench.harness.report import table
from hpcdist.util.sampling import now

__all__ = ["heading", "table"]


def heading(title, command):
    """Return the lines with a report's title, the command that repeats it, the date and the commit."""
    return [f"# {title}", "", f"    {command}", "", f"{now()}, {code_version()}, {os.cpu_count()} cores.", ""]
