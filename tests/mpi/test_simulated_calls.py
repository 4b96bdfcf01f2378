"""Each call gives on simulated ranks what it gives under MPI, or else no verdict."""

import pickle
from pathlib import Path

import pytest
from mpi4py import MPI
from support import message_calls, message_snippets

from hpcdist.functions.simulated.process import verify_function

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
PROGRAMS = message_calls.PROGRAMS | message_calls.COMPLETIONS
NOT_SIMULATED = {"Psend_init", "Precv_init"}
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
SNIPPETS = """
import pickle, sys
from mpi4py import MPI
sys.path.append({folder!r})
from message_snippets import outcome

for snippet, expected in pickle.loads({expected!r}).items():
    assert (result := outcome(snippet, MPI)) == expected, (snippet, result, expected)

def allreduce(comm, buffer):
    comm.Allreduce(MPI.IN_PLACE, buffer)
"""


def verify(folder, expected, template=FUNCTION):
    text = template.format(folder=str(Path(message_calls.__file__).parent), expected=pickle.dumps(expected))
    (folder / "calls.py").write_text(text)
    return verify_function(f"explicit:{folder}/calls.py:allreduce", [COMM.size])


def test_a_simulated_call_gives_the_results_of_the_real_one(tmp_path):
    names = [name for name in PROGRAMS if name not in NOT_SIMULATED]
    names = [
        name
        for name in names
        if not name.startswith("Isendrecv") or MPI.get_vendor()[0] != "Open MPI" or MPI.get_vendor()[1] >= (5,)
    ]
    comm = COMM.Dup()
    expected = {name: comm.allgather(PROGRAMS[name](comm, MPI)) for name in names}
    comm.Free()
    if COMM.rank == 0:
        verdict = verify(tmp_path, expected)
        assert "random orders" in repr(verdict) or COMM.size == 1  # one rank gets no random runs


def test_a_snippet_is_refused_or_gives_its_value_as_under_mpi(tmp_path):
    expected = {snippet: message_snippets.outcome(snippet, MPI) for snippet in message_snippets.SNIPPETS}
    assert {snippet: result == "refused" for snippet, result in expected.items()} == message_snippets.SNIPPETS
    if COMM.rank == 0:
        assert verify(tmp_path, expected, SNIPPETS)


@pytest.mark.soak
@pytest.mark.parametrize("name", sorted(NOT_SIMULATED))
def test_any_other_call_gives_no_verdict(tmp_path, name):
    if COMM.rank == 0:
        with pytest.raises(ValueError, match="which is not simulated"):
            verify(tmp_path, {name: None})
