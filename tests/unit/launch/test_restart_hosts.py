"""What the supervisor of restarts keeps of an agent's output, and how often it starts agents."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from hpcdist.launch.restarts.hosts import MAX_STARTING, Hosts

SRUN = "srun: error: n1: task 0: Exited with exit code 1"


@pytest.mark.parametrize(("lines", "kept"), [(["Traceback", "KeyError: 3", SRUN], "KeyError: 3"), ([SRUN], SRUN)])
def test_the_error_of_an_agent_is_not_replaced_by_its_exit_code(lines, kept):
    place = SimpleNamespace(hosts=["n1"], agent_on=lambda *_: ["printf", r"%s\n", *lines])
    with closing(Hosts(place, "", 60)) as hosts:
        assert hosts.wait(lambda: hosts.all["n1"].failed_starts, 60)
        assert hosts.all["n1"].message == kept


def test_the_pauses_between_calls_for_a_lost_host_double(monkeypatch):
    calls = []
    place = SimpleNamespace(hosts=["n1"], agent_on=lambda *_: calls.append(second) or ["/absent/srun"])
    monkeypatch.setattr("hpcdist.launch.restarts.hosts.monotonic", lambda: 0)
    with closing(Hosts(place, "", 60)) as hosts:
        monkeypatch.setattr(hosts._selector, "select", lambda seconds: [])
        for second in range(3600):  # noqa: B007
            hosts.poll()
            hosts.all["n1"].silence += 1
    assert calls == [0, 3, 9, 21, 45, 93, 189, 381, 765, 1533, 3069]


def test_only_some_agents_start_at_once():
    place = SimpleNamespace(hosts=range(100), agent_on=lambda *_: ["sleep", "600"])
    with closing(Hosts(place, "", 60)) as hosts:
        hosts.poll()
        hosts.poll()
        assert sum(host.agent is not None for host in hosts.all.values()) == MAX_STARTING
