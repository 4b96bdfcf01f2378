"""Each call gives on simulated ranks what it gives under MPI, or else no verdict."""

import pickle
from pathlib import Path

import pytest
from mpi4py import MPI
from support import message_calls

from hpcdist.functions.calls import CALLS, Mode
from hpcdist.functions.simulated.process import verify_function

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
PROGRAMS = message_calls.PROGRAMS | message_calls.COMPLETIONS
NOT_SIMULATED = {
    *(name for name, call in CALLS.items() if call.mode in (Mode.BUFFERED, Mode.READY) or call.matches),
    *("Psend_init", "Precv_init", "Ssend_init", "Isendrecv_replace", "waitsome", "testsome"),
}
FUNCTION = """
import pickle, sys
from mpi4py import MPI
sys.path.append({folder!r})
import message_calls

def allreduce(comm, buffer):
    for name, expected in pickle.loads({expected!r}).items():
        result = (message_calls.PROGRAMS | message_calls.COMPLETIONS)[name](comm, MPI)
        assert result == expected[comm.rank], (name, result, expected[comm.rank])
    comm.Allreduce(MPI.IN_PLACE, buffer)
"""


def verify(folder, expected):
    text = FUNCTION.format(folder=str(Path(message_calls.__file__).parent), expected=pickle.dumps(expected))
    (folder / "calls.py").write_text(text)
    return verify_function(f"explicit:{folder}/calls.py:allreduce", [COMM.size])


def test_a_simulated_call_gives_the_results_of_the_real_one(tmp_path):
    names = [name for name in PROGRAMS if name not in NOT_SIMULATED]
    names = [
        name
        for name in names
        if name != "Isendrecv" or MPI.get_vendor()[0] != "Open MPI" or MPI.get_vendor()[1] >= (5,)
    ]
    comm = COMM.Dup()
    expected = {name: comm.allgather(PROGRAMS[name](comm, MPI)) for name in names}
    comm.Free()
    if COMM.rank == 0:
        assert "random orders" in verify(tmp_path, expected)[0]


@pytest.mark.soak
@pytest.mark.parametrize("name", sorted(NOT_SIMULATED))
def test_any_other_call_gives_no_verdict(tmp_path, name):
    if COMM.rank == 0:
        with pytest.raises(ValueError, match="which is not simulated"):
            verify(tmp_path, {name: None})
