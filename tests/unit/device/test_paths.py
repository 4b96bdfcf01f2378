"""Path selection for device buffers: the decision, CUDA-aware MPI detection, and the doctor's report."""

import json
import os

import pytest

from hpcdist.device import cuda_aware, paths
from hpcdist.device.cuda_aware import UNKNOWN, Awareness
from hpcdist.device.paths import AUTO, AWARE, PEER, STAGED, PathSupport, decide
from hpcdist.errors import ArgumentError
from hpcdist.tools.doctor import aware, gpu
from hpcdist.tools.doctor.aware import Verdict
from hpcdist.tools.doctor.finding import FAIL, OK, SKIP, WARN

POOL = "rank 1: it lies in a stream-ordered pool"
BLIND = "rank 1: cannot open the memory of rank 0"
ASK_THE_DOCTOR = "not probed yet; run `hpcdist doctor`"


def facts(nodes=1, unshareable=None, unopened=None, aware=None, source=ASK_THE_DOCTOR):
    return PathSupport(nodes, unshareable, unopened, aware, source)


@pytest.fixture(autouse=True)
def nothing_asked(monkeypatch):
    for name in (paths.ENVIRONMENT, cuda_aware.ENVIRONMENT):
        monkeypatch.delenv(name, raising=False)


# --- the decision ---


@pytest.mark.parametrize(
    ("known", "path"),
    [
        (facts(), PEER),
        (facts(aware=True), PEER),
        (facts(aware=False), PEER),
        (facts(unopened=BLIND), STAGED),
        (facts(unopened=BLIND, aware=True), STAGED),  # a CUDA-aware MPI opens the handles itself, and aborts
        (facts(nodes=2, unopened=BLIND, aware=True), AWARE),
        (facts(unopened=BLIND, aware=False), STAGED),
        (facts(unshareable=POOL), STAGED),
        (facts(unshareable=POOL, aware=True), STAGED),  # many CUDA-aware MPIs crash on pool memory
        (facts(nodes=2), STAGED),
        (facts(nodes=2, aware=True), AWARE),
        (facts(nodes=2, aware=False), STAGED),
        (facts(nodes=2, unshareable=POOL, aware=True), STAGED),
    ],
)
def test_auto_prefers_peer_then_aware_then_staged(known, path):
    assert decide(AUTO, known)[0] == path


@pytest.mark.parametrize(
    ("known", "why"),
    [
        (facts(), "all ranks are on one node and can map each other's device memory"),
        (
            facts(nodes=2, aware=True, source="HPCDIST_CUDA_AWARE=1"),
            "this MPI is CUDA-aware (HPCDIST_CUDA_AWARE=1); no peer path: the ranks are on 2 nodes",
        ),
        (
            facts(unopened=BLIND),
            f"staged through host memory: this MPI is not known to be CUDA-aware ({ASK_THE_DOCTOR}); "
            f"no peer path: {BLIND}",
        ),
        (facts(unshareable=POOL, aware=True), f"staged through host memory: {POOL}"),
        (
            facts(nodes=3, aware=False, source="as a probe has found"),
            "staged through host memory: this MPI is not CUDA-aware (as a probe has found); "
            "no peer path: the ranks are on 3 nodes",
        ),
    ],
)
def test_decision_includes_the_reason(known, why):
    assert decide(AUTO, known)[1] == why


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("unshareable", [None, POOL])
@pytest.mark.parametrize("unopened", [None, BLIND])
@pytest.mark.parametrize("known", [None, False, True])
def test_explicit_path_is_used_or_rejected_but_never_replaced(nodes, unshareable, unopened, known):
    case = facts(nodes, unshareable, unopened, known)
    possible = {
        STAGED: True,
        AWARE: known is True and not unshareable and not (nodes == 1 and unopened),
        PEER: nodes == 1 and not unshareable and not unopened,
    }
    for path, can_be in possible.items():
        if can_be:
            assert decide(path, case) == (path, "requested by the caller")
        else:
            with pytest.raises(ArgumentError, match=f"path='{path}' is not possible: "):
                decide(path, case)


@pytest.mark.parametrize(
    ("path", "case", "said"),
    [
        (PEER, facts(nodes=2), "the ranks are on 2 nodes. Use path='auto', or path='staged'"),
        (PEER, facts(unshareable=POOL), f"{POOL}. Use path="),
        (PEER, facts(unopened=BLIND), f"{BLIND}. Use path="),
        (AWARE, facts(unshareable=POOL, aware=True), f"{POOL}. Use path="),
        (AWARE, facts(unopened=BLIND, aware=True), f"{BLIND}. Use path="),
        (AWARE, facts(), "this MPI is not known to be CUDA-aware"),
        (AWARE, facts(), "set HPCDIST_CUDA_AWARE=1 if you know that this MPI has it"),
        (
            AWARE,
            facts(aware=False, source="HPCDIST_CUDA_AWARE=0"),
            "is not CUDA-aware (HPCDIST_CUDA_AWARE=0)",
        ),
    ],
)
def test_rejected_path_gives_the_reason_and_a_remedy(path, case, said):
    with pytest.raises(ArgumentError) as raised:
        decide(path, case)
    assert said in str(raised.value)


def test_environment_variable_overrides_auto(monkeypatch):
    assert paths.asked_for(AUTO) == AUTO
    monkeypatch.setenv(paths.ENVIRONMENT, "staged")
    assert paths.asked_for(AUTO) == STAGED
    assert paths.asked_for(AWARE) == AWARE
    assert decide(STAGED, facts()) == (STAGED, "HPCDIST_PATH=staged")
    monkeypatch.setenv(paths.ENVIRONMENT, "")
    assert paths.asked_for(AUTO) == AUTO


def test_unknown_path_error_lists_the_choices(monkeypatch):
    with pytest.raises(ArgumentError, match="unknown path 'fast'; choose from auto, staged, aware, peer"):
        decide("fast", facts())
    monkeypatch.setenv(paths.ENVIRONMENT, "fast")
    with pytest.raises(ArgumentError, match=r"unknown path 'fast' \(HPCDIST_PATH\)"):
        decide(paths.asked_for(AUTO), facts())


# --- CUDA-aware MPI detection ---


@pytest.fixture
def library(tmp_path, monkeypatch):
    """A dummy MPI library file, and an environment with a private cache directory."""
    path = tmp_path / "libmpi.so"
    path.write_text("")
    return str(path), {"XDG_CACHE_HOME": str(tmp_path / "cache")}


def test_awareness_is_unknown_before_a_probe(library):
    assert cuda_aware.known(*library) == UNKNOWN == Awareness(None, ASK_THE_DOCTOR)


@pytest.mark.parametrize("found", [True, False])
def test_probe_result_is_cached(library, found):
    cuda_aware.remember(*library, found)
    known = cuda_aware.known(*library)
    assert (known.aware, known.source) == (found, "probed; see `hpcdist doctor`")


def test_environment_variable_overrides_the_cached_result(library):
    path, environment = library
    cuda_aware.remember(path, environment, False)
    assert cuda_aware.known(path, {**environment, "HPCDIST_CUDA_AWARE": "1"}) == Awareness(True, "HPCDIST_CUDA_AWARE=1")
    cuda_aware.remember(path, environment, True)
    assert cuda_aware.known(path, {**environment, "HPCDIST_CUDA_AWARE": "0"}) == Awareness(
        False, "HPCDIST_CUDA_AWARE=0"
    )
    assert cuda_aware.known(path, {**environment, "HPCDIST_CUDA_AWARE": ""}).aware is True
    with pytest.raises(ValueError, match="HPCDIST_CUDA_AWARE must be 0 or 1, not 'yes'"):
        cuda_aware.known(path, {**environment, "HPCDIST_CUDA_AWARE": "yes"})


@pytest.mark.parametrize(
    "setting", [{"MPICH_GPU_SUPPORT_ENABLED": "0"}, {"UCX_TLS": "tcp"}, {"OMPI_MCA_pml": "ob1"}, {"FI_PROVIDER": "tcp"}]
)
def test_cached_result_is_specific_to_the_mpi_settings(library, setting):
    path, environment = library
    cuda_aware.remember(path, environment, True)
    assert cuda_aware.known(path, {**environment, **setting}) == UNKNOWN
    cuda_aware.remember(path, {**environment, **setting}, False)
    assert cuda_aware.known(path, environment).aware is True
    assert cuda_aware.known(path, {**environment, **setting}).aware is False


def test_cached_result_is_specific_to_the_mpi_build_and_driver(library, monkeypatch, tmp_path):
    path, environment = library
    cuda_aware.remember(path, environment, True)
    os.utime(path, ns=(1, 1))
    assert cuda_aware.known(path, environment) == UNKNOWN
    cuda_aware.remember(path, environment, True)
    (tmp_path / "version").write_text("NVRM version: 999\n")
    monkeypatch.setattr(cuda_aware, "VERSION", tmp_path / "version")
    assert cuda_aware.driver_version() == "NVRM version: 999"
    assert cuda_aware.known(path, environment) == UNKNOWN


def test_unrelated_variables_do_not_invalidate_the_cached_result(library):
    path, environment = library
    cuda_aware.remember(path, environment, True)
    rank = {"OMPI_COMM_WORLD_RANK": "3", "SLURM_PROCID": "3", "PMIX_RANK": "3", "OMP_NUM_THREADS": "4"}
    assert cuda_aware.known(path, {**environment, **rank}).aware is True


@pytest.mark.parametrize("text", ["{", "[1, 2]", "{}", '"yes"'])
def test_corrupt_cache_is_treated_as_empty(library, text):
    file = cuda_aware.cache_file(library[1])
    file.parent.mkdir(parents=True)
    file.write_text(text)
    assert cuda_aware.known(*library) == UNKNOWN
    cuda_aware.remember(*library, True)
    assert cuda_aware.known(*library).aware is True


def test_non_boolean_cache_entry_is_treated_as_unknown(library):
    file = cuda_aware.cache_file(library[1])
    file.parent.mkdir(parents=True)
    file.write_text(json.dumps({cuda_aware.key(*library): "yes"}))
    assert cuda_aware.known(*library) == UNKNOWN


def test_job_is_cuda_aware_only_if_every_node_is():
    yes, no = Awareness(True, "yes"), Awareness(False, "no")
    assert cuda_aware.least([yes, yes]) == yes
    assert cuda_aware.least([yes, UNKNOWN]) == UNKNOWN
    assert cuda_aware.least([yes, no, UNKNOWN]) == no


# --- the doctor ---


@pytest.mark.parametrize("found", [True, False, None])
def test_doctor_probes_once_and_plans_read_the_result(monkeypatch, tmp_path, found):
    tries = []
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(aware.importlib.util, "find_spec", lambda name: True)
    monkeypatch.setattr(aware, "libraries", lambda: [__file__])
    monkeypatch.setattr(aware, "run", lambda memory: tries.append(memory) or Verdict(found, "tried"))
    assert aware.cached_probe() == Verdict(found, "tried")
    assert aware.cached_probe() == Verdict(found, "tried" if found is None else "cached")
    assert tries == [aware.DEVICE] * (2 if found is None else 1)
    assert cuda_aware.known(__file__, os.environ).aware is found


@pytest.mark.parametrize(
    ("asked", "known", "level", "said"),
    [
        (AUTO, facts(), OK, "peer: all ranks are on one node"),
        (AUTO, facts(nodes=2, aware=True, source="probe"), OK, "aware: this MPI is CUDA-aware (probe)"),
        (AUTO, facts(nodes=2), WARN, "staged through host memory: this MPI is not known"),
        (AUTO, facts(unopened="GPU peers: 0"), WARN, "no peer path: GPU peers: 0"),
        (STAGED, facts(), OK, "staged: "),
        (AWARE, facts(), FAIL, "HPCDIST_PATH=aware: path='aware' is not possible"),
        ("fast", facts(), FAIL, "unknown path 'fast'"),
    ],
)
def test_doctor_reports_the_path_that_would_be_selected(monkeypatch, asked, known, level, said):
    monkeypatch.setenv(paths.ENVIRONMENT, "" if asked == AUTO else asked)
    finding = gpu.judge_path(asked, known, cupy=True)
    assert (finding.name, finding.level) == ("device path", level)
    assert said in finding.found
    assert bool(finding.why) == (level in (WARN, FAIL))
    assert gpu.judge_path(asked, known, cupy=False).level == SKIP
