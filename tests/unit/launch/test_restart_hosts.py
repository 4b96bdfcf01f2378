"""What the supervisor of restarts keeps of an agent's output."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from hpcdist.launch.restarts.hosts import Hosts

SRUN = "srun: error: n1: task 0: Exited with exit code 1"


@pytest.mark.parametrize(("lines", "kept"), [(["Traceback", "KeyError: 3", SRUN], "KeyError: 3"), ([SRUN], SRUN)])
def test_the_error_of_an_agent_is_not_replaced_by_its_exit_code(lines, kept):
    place = SimpleNamespace(hosts=["n1"], agent_on=lambda *_: ["printf", r"%s\n", *lines])
    with closing(Hosts(place, "", 60)) as hosts:
        assert hosts.wait(lambda: hosts.all["n1"].failed_starts, 60)
        assert hosts.all["n1"].message == kept
