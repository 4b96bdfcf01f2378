"""Functions that were written for NumPy run on GPU arrays once they are compiled, with their bits on the host."""

import gpus
import pytest
from mpi4py import MPI
from support.compiled_cases import FUNCTIONS, MAIN, check_bits, name_of, write_functions

pytestmark = [pytest.mark.mpi, pytest.mark.usefixtures("known_awareness")]
SAMPLE = ("lopsided", "rank_order")
TEAMS = []  # "torus" caches by id(comm), so it would hang if only some ranks reused an address


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return write_functions(MPI.COMM_WORLD, tmp_path_factory.mktemp("functions"))


@pytest.mark.parametrize("path", gpus.PATHS)
@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=[pytest.mark.gpu_sample] * (case in SAMPLE)) for case in (*MAIN, *FUNCTIONS)]
)
def test_a_plan_has_the_bits_of_its_function(comm, folder, case, path):
    ranks = 1 << (comm.size.bit_length() - 1) if case == "swing" else comm.size
    team = comm.Split(comm.rank < ranks)
    TEAMS.append(team)
    for count in (3, 3001) if comm.rank < ranks else ():
        check_bits(team, name_of(case, folder), count, put=gpus.cupy.array, get=gpus.cupy.asnumpy, path=path)
    team.Free()
