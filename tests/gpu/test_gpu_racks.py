"""Device arrays between nodes in several racks."""

import gpus
import pytest
from support.rack_cases import ALGORITHMS, check_all_three, in_racks

from hpcdist.transport.mpi import transport_of

pytestmark = pytest.mark.mpi(min_size=2)


@ALGORITHMS
@pytest.mark.parametrize("per_node", [1, pytest.param(2, marks=pytest.mark.ranks(8))])
def test_the_three_collectives_are_right(monkeypatch, algorithm, per_node):
    comm = in_racks(monkeypatch, per_node=per_node)
    assert bool(transport_of(comm).racks) == (comm.size > 2 * per_node)  # racks of one node are no level of their own
    check_all_three(comm, gpus.cupy.asarray, algorithm, 50_003)
    comm.Free()
