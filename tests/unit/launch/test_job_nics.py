"""A rank can use the NIC next to its GPU, whether its script selects HPCDIST_GPU or LOCAL_RANK."""

import os
from unittest import mock

import pytest

from hpcdist.launch import ucx
from hpcdist.launch.job import devices
from hpcdist.util.host.locality import PciDevice


@pytest.mark.parametrize("listed", [{}, {"NICS": "nic0 nic1 nic2 nic3"}])
@pytest.mark.parametrize(
    ("cores_of_gpus", "gpu", "nics"), [([0, 1, 2, 3], "1", "nic1"), ([3, 2, 1, 0], "2", "nic2,nic1")]
)
def test_the_nics_of_local_rank_1(cores_of_gpus, gpu, nics, listed, monkeypatch):
    def on_switches(kind):
        return [
            PciDevice(f"{kind}{n}", frozenset([core]), (f"switch{n}", kind)) for n, core in enumerate(cores_of_gpus)
        ]

    monkeypatch.setattr(devices, "_cores_of_local_ranks", lambda *_: [{0}, {1}, {2}, {3}])
    monkeypatch.setattr(devices, "_visible_gpus", lambda: on_switches("gpu"))
    monkeypatch.setattr(devices.locality, "fastest_ports", lambda: on_switches("nic"))
    monkeypatch.setattr(devices, "local_rank", lambda _: 1)
    with mock.patch.dict(os.environ, listed):
        found = devices.variables_for(devices.NEAREST, mock.Mock(read=lambda _: ""), "0", 0)
    assert (found["HPCDIST_GPU"], found["UCX_NET_DEVICES"]) == (gpu, nics)
    assert "CUDA_VISIBLE_DEVICES" not in found


def test_the_ucx_wheel_gets_no_rdma_port(monkeypatch, tmp_path):
    ports = [PciDevice("near", frozenset(os.sched_getaffinity(0)), ()), PciDevice("far", frozenset([-1]), ())]
    monkeypatch.setattr(devices.locality, "fastest_ports", lambda: ports)
    monkeypatch.setattr(ucx, "folder", lambda: tmp_path)
    with mock.patch.dict(os.environ, ucx.SELECT_UCX):
        assert devices.variables_for(devices.NEAREST, None, "0", 0)["UCX_NET_DEVICES"] == "near"
        os.environ["LD_LIBRARY_PATH"] = f"{tmp_path}/:/site"
        assert "UCX_NET_DEVICES" not in devices.variables_for(devices.NEAREST, None, "0", 0)
