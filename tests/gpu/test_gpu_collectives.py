"""Run the shared collective test cases on GPUs. For several ranks: `hpcdist run -n 4 -- pytest --with-mpi`."""

import gpus  # noqa: F401 - skips this module without a GPU
import pytest
from support.collective_cases import *  # noqa: F403
from support.device_cases import *  # noqa: F403

pytestmark = pytest.mark.mpi
