"""The weights have one value on device memory too."""

import gpus
import pytest
from support import weight_laws
from support.state_laws import check_on_all_ranks

pytestmark = pytest.mark.mpi


def test_every_reader_sees_every_write():
    check_on_all_ranks(weight_laws.law_for(gpus.put), weight_laws.cases, examples=8)
