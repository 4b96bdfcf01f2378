"""Which algorithms are measured on which paths."""

import pytest

from hpcdist.sweep.paths import ON_HOST, Paths
from hpcdist.sweep.record import LIBRARY


@pytest.mark.parametrize("name", ["ring", LIBRARY, "library:ring"])
def test_host_buffers_have_one_path(name):
    assert len(ON_HOST.of(name)) == 1


def test_hpcdist_algorithms_are_measured_on_every_available_path():
    assert Paths({"staged": "staged", "peer": "peer"}, {"aware": "not known"}).of("ring") == ("staged", "peer")


def test_the_library_and_explicit_code_get_device_memory_only_if_they_can_take_it():
    taken = {"auto": "peer"}
    assert (Paths(taken).of(LIBRARY), Paths(taken).of("explicit:ring")) == (("staged", "aware"), ("aware",))
    assert Paths(taken, not_library="it crashes").of(LIBRARY) == ("staged",)
    assert Paths(taken, not_aware="it crashes").of("explicit:ring") == ()


def test_nccl_is_measured_once():
    assert len(Paths({"staged": "staged", "peer": "peer"}, not_nccl="").of("ncclAllReduce")) == 1


@pytest.mark.parametrize(
    ("taken", "asked"),
    [
        ({"staged": "staged", "aware": "aware", "peer": "peer"}, ("peer",)),
        ({"auto": "peer"}, ("auto",)),
        ({"auto": "aware", "staged": "staged"}, ("auto", "staged")),
    ],
)
@pytest.mark.parametrize("name", ["shared", "shared:ring"])
def test_shared_is_measured_on_the_peer_path_or_else_on_all_paths_between_nodes(name, taken, asked):
    assert Paths(taken).of(name) == asked
    assert Paths(taken, not_shared="no peers").of(name) == ()
