"""What `world()` installs in a rank."""

import threading

import pytest

from hpcdist.mpi.world import world


@pytest.mark.mpi(min_size=2)
def test_repeated_commands_share_one_watch_on_the_launcher():
    for _ in range(3):
        world()
    assert [thread.name for thread in threading.enumerate()].count("hpcdist launcher watch") == 1
