"""Assignment of GPUs to ranks."""

from types import SimpleNamespace

import pytest

from hpcdist.device import local
from hpcdist.device.local import (
    GpuAssignment,
    choose,
    double_booked,
    local_rank,
    missing,
    named,
    needlessly_shared,
    shared_gpu_warning,
)


@pytest.fixture
def cupy(monkeypatch):
    """Replace the two calls of CuPy that select a GPU."""
    runtime, used = SimpleNamespace(getDeviceCount=lambda: runtime.count), []
    cuda = SimpleNamespace(runtime=runtime, Device=lambda number: SimpleNamespace(use=lambda: used.append(number)))
    cupy = SimpleNamespace(cuda=cuda, used=used)
    monkeypatch.setattr(local, "cupy_with_gpu", lambda: cupy)
    monkeypatch.setattr(local, "accelerator", lambda number: f"GPU {number}")
    cupy.cuda.runtime.count = 4
    return cupy


@pytest.mark.parametrize(
    ("environment", "rank"),
    [
        ({}, 0),
        ({"SLURM_LOCALID": "3"}, 3),
        ({"SLURM_LOCALID": "0", "OMPI_COMM_WORLD_LOCAL_RANK": "2"}, 2),  # mpirun in a job script
        ({"SLURM_LOCALID": "0", "MPI_LOCALRANKID": "1"}, 1),
        ({"SLURM_LOCALID": "0", "PALS_LOCAL_RANKID": "1"}, 1),
        ({"PMI_LOCAL_RANK": "5"}, 5),
    ],
)
def test_local_rank_comes_from_the_innermost_launcher(environment, rank):
    assert local_rank(environment) == rank


@pytest.mark.parametrize(
    ("rank", "count", "visible", "gpu"),
    [
        (0, 4, None, 0),
        (3, 4, None, 3),
        (3, 4, "0,1,2,3", 3),
        (3, 4, "GPU-8932f937,GPU-5a2c,GPU-11,GPU-12", 3),
        (3, 1, "2", 0),  # the launcher already selected the GPU
        (5, 4, "0,1,2,3", 1),  # more ranks than devices
    ],
)
def test_local_rank_selects_among_the_visible_gpus(cupy, rank, count, visible, gpu):
    cupy.cuda.runtime.count = count
    environment = {"SLURM_LOCALID": str(rank)} | ({} if visible is None else {"CUDA_VISIBLE_DEVICES": visible})
    assert choose(environment) == f"GPU {gpu}"
    assert cupy.used == [gpu]
    assert choose(environment) == f"GPU {gpu}"


def test_each_rank_sees_only_its_own_mig_instance():
    environment = {"CUDA_VISIBLE_DEVICES": "MIG-a,MIG-b,MIG-c"}
    local.keep_own_instance(environment, 4)
    assert environment == {"CUDA_VISIBLE_DEVICES": "MIG-b"}
    for others in ({}, {"CUDA_VISIBLE_DEVICES": "0,1"}, {"CUDA_VISIBLE_DEVICES": "MIG-a"}):
        before = dict(others)
        local.keep_own_instance(others, 1)
        assert others == before


def test_visible_devices_list_ends_at_the_first_invalid_entry():
    assert named({}) is None
    for text, names in (("", []), ("-1", []), ("0, 1", ["0", "1"]), ("1,-1,0", ["1"]), ("NoDevFiles", [])):
        assert named({"CUDA_VISIBLE_DEVICES": text}) == names


def test_listed_gpu_that_does_not_exist_is_an_error(cupy):
    environment = {"CUDA_VISIBLE_DEVICES": "0,1,7,2"}
    assert missing(environment, 4) is None
    cupy.cuda.runtime.count = 2
    with pytest.raises(
        RuntimeError, match="=0,1,7,2 lists 4 GPUs, but CUDA finds 2: '7' does not exist or is listed tw"
    ):
        choose(environment)


def test_missing_gpu_error_gives_the_reason(monkeypatch):
    def no_gpu():
        raise RuntimeError("CuPy finds none")

    monkeypatch.setattr(local, "cupy_with_gpu", no_gpu)
    with pytest.raises(RuntimeError, match=r"^CuPy finds none$"):
        choose({})
    for text in ("", "-1"):
        with pytest.raises(RuntimeError, match=f"CUDA_VISIBLE_DEVICES is '{text}', which hides all GPUs; unset it"):
            choose({"CUDA_VISIBLE_DEVICES": text})


def test_non_numeric_local_rank_is_an_error(cupy):
    with pytest.raises(RuntimeError, match="SLURM_LOCALID must be a non-negative integer, got 'n1'"):
        choose({"SLURM_LOCALID": "n1"})


A, B = "0000:3B:00.0", "0000:5E:00.0"


def test_equal_pci_addresses_on_different_nodes_are_not_shared_gpus():
    bookings = [GpuAssignment(A, (A, B)), GpuAssignment(B, (A, B))] * 2
    assert double_booked([0, 0, 1, 1], bookings) is None
    assert shared_gpu_warning([0, 0, 1, 1], bookings) is None


def test_sharing_a_gpu_while_another_is_idle_is_an_error():
    for bookings in (
        [GpuAssignment(A, (A, B))] * 2,
        [GpuAssignment(A, (A,)), GpuAssignment(B, (B,)), GpuAssignment(A, (A, B, "C"))],
    ):
        node = [4] * len(bookings)
        said = double_booked(node, bookings)
        assert said.startswith(f"ranks 0, {len(node) - 1} share GPU {A} ({len(node)} visible for {len(node)} ranks). ")
        assert shared_gpu_warning(node, bookings) is None


def test_sharing_is_needless_only_if_a_gpu_of_the_same_node_is_idle():
    on_a, on_b = GpuAssignment(A, (A, B)), GpuAssignment(B, (A, B))
    assert needlessly_shared([0, 0, 0], [on_a] * 3).startswith(f"ranks 0, 1, 2 share GPU {A}")
    assert needlessly_shared([0, 0, 0], [on_a, on_b, on_a]) is None
    assert needlessly_shared([0, 1], [on_a, on_a]) is None


def test_more_ranks_than_gpus_is_reported_but_allowed():
    bookings = [GpuAssignment(A, (A,))] * 3
    assert double_booked([0, 0, 0], bookings) is None
    assert shared_gpu_warning([0, 0, 0], bookings) == f"ranks 0, 1, 2 share GPU {A} (1 visible for 3 ranks)"


def test_hpcdist_gpu_variable_overrides_the_local_rank(cupy):
    assert choose({"SLURM_LOCALID": "3", "HPCDIST_GPU": "1"}) == "GPU 1"
    for text in ("4", "-1", "GPU-1", ""):
        with pytest.raises(RuntimeError, match=rf"HPCDIST_GPU must be .* from 0 to 3, got '{text}'"):
            choose({"HPCDIST_GPU": text})
