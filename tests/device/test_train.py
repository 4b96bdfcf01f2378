"""Run the shared training test cases on the simulated device. GUARDED_AWARE=1 passes device memory to MPI."""

import guarded
import pytest
from guarded import SIMULATED
from train_cases import *  # noqa: F403

from hpcdist.device.cuda_aware import ENVIRONMENT
from hpcdist.device.kinds import KINDS
from hpcdist.device.paths import AWARE, PEER, STAGED

pytestmark = [pytest.mark.mpi, pytest.mark.long, pytest.mark.digits]


@pytest.fixture(autouse=True, scope="module")
def kind():
    guarded.install()
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(KINDS, "simulated", lambda: SIMULATED)
        patch.setenv(ENVIRONMENT, str(int(guarded.AWARE)))
        yield "simulated"


@pytest.fixture(params=[AWARE] if guarded.AWARE else [STAGED, PEER])
def path(request):
    return request.param


@pytest.fixture
def slow():
    return lambda: guarded.slow(guarded.current(), seconds=0.3)
