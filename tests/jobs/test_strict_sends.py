"""Read-only inputs are copied before they are sent, and a failed send ends every kind of wait."""

from pathlib import Path

import pytest
from support.strict_sends import run_with_strict_sends

pytestmark = pytest.mark.compiled


@pytest.mark.parametrize(
    ("size", "ranks_per_node", "compiled"),
    [(2, 1, "1"), pytest.param(3, 2, "1", marks=pytest.mark.long), pytest.param(2, 1, "0", marks=pytest.mark.long)],
)
def test_read_only_inputs_and_failed_sends(tmp_path, size, ranks_per_node, compiled):
    program = Path(__file__).with_name("strict_send_ranks.py")
    run_with_strict_sends(tmp_path, size, program, ranks_per_node, HPCDIST_COMPILED=compiled)
