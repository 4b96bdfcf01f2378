import os
import re
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from hpcdist.tools.cluster import launch, namespaces, plan, slurm, state
from hpcdist.tools.cluster.command import cluster as command
from hpcdist.tools.cluster.namespaces import NamespaceError, Process
from hpcdist.tools.cluster.plan import NodeResources
from hpcdist.tools.cluster.state import Cluster
from hpcdist.util import slow_motion

NETWORK = plan.network(3, 10**9, racks=2, rack_rate=10**8)
FOLDER = Path("/run/hpcdist/toy")


PLAIN = NodeResources()


def conf(equipment=PLAIN, memory=2000):
    return slurm.slurm_conf("toy", NETWORK, equipment, FOLDER, memory)


def settings(text):
    """Return {name: value} for the lines that hold a single setting."""
    lines = [line for line in text.splitlines() if not line.startswith(("#", "NodeName", "PartitionName"))]
    return dict(line.split("=", 1) for line in lines)


def test_every_host_is_a_node_at_its_address():
    nodes = re.findall(r"^NodeName=(n\d) NodeAddr=(\S+)$", conf(), re.MULTILINE)
    assert nodes == [(host.name, host.address) for host in NETWORK.hosts]
    assert settings(conf())["SlurmctldHost"] == "head(10.77.255.254)"


def test_nodes_have_the_requested_cores_memory_and_gpus():
    plain = conf(NodeResources(cores=7), memory=123)
    assert "CoresPerSocket=7 " in plain
    assert "RealMemory=123 State" in plain
    assert "pu:" not in plain
    assert "GresTypes" not in settings(plain)
    gpus = conf(NodeResources(gpus=2))
    assert "RealMemory=2000 Gres=gpu:2 State" in gpus
    assert settings(gpus)["GresTypes"] == "gpu"


def test_each_gpu_has_a_device_file_in_the_cluster_directory():
    assert slurm.gres_conf(NodeResources(gpus=2), FOLDER).splitlines() == [
        "Name=gpu File=/run/hpcdist/toy/slurm/gpu0",
        "Name=gpu File=/run/hpcdist/toy/slurm/gpu1",
    ]
    assert slurm.gres_conf(NodeResources(), FOLDER) == ""


def test_slurm_files_are_in_the_cluster_directory_and_per_host_files_in_its_tmp():
    paths = {name: value for name, value in settings(conf()).items() if "/run/" in value}
    assert all(value.startswith(("/run/hpcdist/toy/", "socket=/run/hpcdist/toy/")) for value in paths.values())
    assert {name for name, value in paths.items() if value.startswith("/run/hpcdist/toy/tmp")} == {
        "SlurmctldPidFile", "SlurmdPidFile", "SlurmdSpoolDir", "TmpFS",
    }  # fmt: skip


def test_urgent_jobs_preempt_normal_ones():
    partitions = dict(re.findall(r"^PartitionName=(\w+) (.*)$", conf(), re.MULTILINE))
    assert "Default=YES PriorityTier=1 GraceTime=30" in partitions["normal"]
    assert "PriorityTier=2 PreemptMode=OFF" in partitions["urgent"]
    assert settings(conf())["PreemptMode"] == "REQUEUE"


def example(equipment):
    process = Process.of(1)
    return Cluster("toy", NETWORK, process, dict.fromkeys(("n1", "n2", "n3"), process), equipment)


@pytest.mark.parametrize("equipment", [None, NodeResources(3, 2)])
def test_cluster_state_records_the_slurm_resources(monkeypatch, tmp_path, equipment):
    monkeypatch.setattr(state, "root", lambda: tmp_path)
    cluster = example(equipment)
    cluster.folder.mkdir()
    state.save(cluster)
    assert state.load("toy").slurm == equipment


def test_command_environment_selects_this_installation_and_the_cluster_slurm(monkeypatch, tmp_path):
    monkeypatch.setattr(state, "root", lambda: tmp_path)
    monkeypatch.setenv("SLURM_CONF", "/etc/slurm/slurm.conf")
    monkeypatch.setenv("PATH", "/opt/bin")
    found = launch.command_environment(example(NodeResources()))
    assert found["SLURM_CONF"] == f"{tmp_path}/toy/slurm/slurm.conf"
    assert found["PATH"] == f"{Path(sys.executable).parent}:/opt/bin"


def test_a_job_between_hosts_learns_the_latency_and_the_slowdown(monkeypatch, tmp_path):
    monkeypatch.setattr(state, "root", lambda: tmp_path)
    assert slow_motion.VARIABLE not in launch.command_environment(example(None))
    slow = replace(example(None), network=plan.with_latency(plan.network(3, 10**9), 40e-6, 50))
    monkeypatch.setenv(slow_motion.VARIABLE, launch.command_environment(slow)[slow_motion.VARIABLE])
    assert (slow_motion.of_links(1), slow_motion.of_links(2)) == ({}, {"link_latency_us": 40, "slowdown": 50})


def test_open_mpi_defaults_do_not_override_user_settings(monkeypatch, tmp_path):
    monkeypatch.setattr(state, "root", lambda: tmp_path)
    monkeypatch.setenv("OMPI_MCA_pml", "cm")
    monkeypatch.delenv("OMPI_MCA_btl_tcp_if_include", raising=False)
    found = launch.command_environment(example(None))
    assert found["OMPI_MCA_pml"] == "cm"
    assert found["OMPI_MCA_btl_tcp_if_include"] == "eth0"
    assert found["PRTE_MCA_hwloc_default_binding_policy"] == "none"


def test_slurm_conf_is_not_set_for_a_cluster_without_slurm(monkeypatch, tmp_path):
    monkeypatch.setattr(state, "root", lambda: tmp_path)
    monkeypatch.delenv("SLURM_CONF", raising=False)
    assert "SLURM_CONF" not in launch.command_environment(example(None))


def test_missing_tools_are_named_with_their_packages(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    absent = ("slurmd", "munged")
    monkeypatch.setattr(namespaces.shutil, "which", lambda tool: None if tool in absent else f"/bin/{tool}")
    with pytest.raises(NamespaceError, match=r"slurmd, munged not found.*apt-get install .* slurm-wlm .*libpmix-dev"):
        slurm.check_tools()


def test_slurm_requires_root(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(namespaces.shutil, "which", lambda tool: f"/bin/{tool}")
    with pytest.raises(NamespaceError, match="--slurm needs root"):
        slurm.check_tools()


@pytest.mark.parametrize("options", [["--cores", "2"], ["--gpus", "1"]])
def test_cores_and_gpus_options_require_slurm(options):
    result = CliRunner().invoke(command, ["up", "--hosts", "2", "--rate", "1mbit", *options])
    assert result.exit_code == 2
    assert "add --slurm" in result.output


def test_node_is_usable_unless_down_or_not_responding():
    usable = [name for name in ("idle", "mixed", "drained", "idle*", "down", "down*", "unk*") if slurm.usable(name)]
    assert usable == ["idle", "mixed", "drained"]
