"""Which of a job's variables describe its own request, and who requeues it after a preemption."""

import os

import pytest

from hpcdist.launch import slurm
from hpcdist.util import job_record

RECORD = """JobId=7 JobName=job
   Requeue=1 Restarts=0 BatchFlag=1
   NumNodes=3 NumTasks=3 CPUs/Task=1 ReqB:S:C:T=0:0:*:*
   NtasksPerN:B:S:C=0:0:*:* CoreSpec=*
     Nodes=n[1-2] CPU_IDs=0 Mem=0 GRES=gpu:h100:4(IDX:0-3)
     Nodes=n3 CPU_IDs=0 Mem=0 GRES=gpu:a:1(IDX:0),nic:2,gpu:b:3(IDX:1,3-4)
   MinMemoryNode=1G
   TresPerNode=gres/gpu:4
"""
OWN = "SLURM_JOB_ID=7 SLURM_JOB_NUM_NODES=3 SLURM_TASKS_PER_NODE=1(x3) SLURM_GPUS_ON_NODE=4 SLURM_MEM_PER_NODE=1024"
USERS = "SLURM_CPU_BIND=none PMI_MMAP_SYNC_WAIT_TIME=9 PALS_PING_PERIOD=9 PMIX_MCA_psec=native SLURM_GPU_BIND=none"


def variables(text):
    return dict(entry.split("=", 1) for entry in text.split())


def own_job(monkeypatch, text, record=RECORD, as_json='{"flags": []}'):
    monkeypatch.setattr(os, "environ", variables(text))
    monkeypatch.setattr(job_record, "output_of", lambda command: as_json if "--json" in command else record)
    return job_record.own_job()


@pytest.mark.parametrize(
    "inherited",
    [
        "SLURM_NTASKS_PER_NODE=1 SLURM_NTASKS=3 SLURM_CPUS_PER_TASK=1 SLURM_MEM_PER_CPU=9 SLURM_GPUS_PER_NODE=1",
        "SLURM_TRES_PER_TASK=cpu=1,gres/gpu=1 SLURM_TRES_BIND=gres/gpu:per_task:1 SLURM_THREADS_PER_CORE=1",
        "SLURM_ARRAY_JOB_ID=3 SLURM_ARRAY_TASK_ID=1 SLURM_RESTART_COUNT=2 SLURM_GPUS=1 SLURM_NTASKS_PER_GPU=2",
        "PMI_RANK=0 PMI_FD=5 PMIX_NAMESPACE=x SLURM_STEP_ID=0 SLURM_DISTRIBUTION=cyclic HPCDIST_AGENT=x",
    ],
)
def test_only_the_own_request_and_the_users_settings_remain(monkeypatch, inherited):
    job = own_job(monkeypatch, f"{OWN} {USERS} {inherited}")
    assert os.environ == variables(f"{OWN} {USERS}")
    assert (job.id, job.gres, job.gpus_of_nodes, job.may_requeue) == ("7", "gpu:4", (4, 4, 4), True)


@pytest.mark.parametrize("as_json", ['{"flags": ["EXACT_TASK_COUNT_REQUESTED"]}', "unrecognized option"])
def test_tasks_that_may_have_been_requested_are_kept(monkeypatch, as_json):
    assert own_job(monkeypatch, f"{OWN} SLURM_NTASKS=3", as_json=as_json).tasks == 3


def test_without_an_answer_the_environment_counts(monkeypatch, caplog):
    job = own_job(monkeypatch, f"{OWN} SLURM_TRES_PER_TASK=cpu=2,gres/gpu:a100=1", record="Unable to contact")
    assert job.gpus_per_task == "a100:1"
    assert "scontrol does not answer" in caplog.text


def test_an_arrays_last_task_finds_its_own_record(monkeypatch):
    other = RECORD.replace("JobId=7", "JobId=71 ArrayJobId=7").replace("gres/gpu:4", "gres/gpu:1")
    assert own_job(monkeypatch, OWN, record=other + RECORD).gres == "gpu:4"


@pytest.mark.parametrize(
    ("version", "kind", "of_partition", "of_qos", "count", "expected"),
    [
        ("24.05.0", "partition_prio", "GANG,REQUEUE", "", 3, True),
        ("24.11.5", "partition_prio", "REQUEUE", "", 4, False),
        ("23.11.9", "partition_prio", "REQUEUE", "", 1, False),
        ("24.11.5", "partition_prio", "CANCEL", "requeue", 1, False),
        ("25.05.1", "qos", "CANCEL", "requeue", 1, True),
        ("25.05.1", "qos", "CANCEL", "cluster", 1, True),
        ("25.05.1", "qos", "REQUEUE", "cancel", 1, False),
        ("25.05.1", "qos", "REQUEUE", "", 1, False),
    ],
)
def test_a_requeue_is_left_to_slurm_only_if_that_is_certain(version, kind, of_partition, of_qos, count, expected):
    settings = f"MaxBatchRequeue = 5\nPreemptMode = REQUEUE\nPreemptType = preempt/{kind}\nSLURM_VERSION = {version}"
    answer = f"JobId=7 BatchFlag={count}\n{settings}\nPartitionName=p PreemptMode={of_partition}\nQOSMode={of_qos}\n"
    assert slurm.requeues_by_itself(answer) == expected


def test_a_shells_small_step_does_not_shrink_the_job(monkeypatch):
    record = RECORD.replace("NumTasks=3 CPUs/Task=1", "NumTasks=12 CPUs/Task=8").replace("N:B:S:C=0", "N:B:S:C=4")
    step = " ".join(f"SLURM_{name}=1" for name in ("STEP_NUM_TASKS", "NTASKS", "TASKS_PER_NODE", "CPUS_PER_TASK"))
    job = own_job(monkeypatch, f"SLURM_JOB_ID=7 {step}", record, as_json="")
    assert (job.tasks, job.tasks_per_node, job.cpus_per_task, job.gpus_per_node) == (12, 4, 8, 4)


def test_the_gpus_of_a_scripts_header_count_beside_gres(monkeypatch):
    own_job(monkeypatch, f"{OWN} SLURM_GPUS_PER_NODE=4", RECORD.replace("gres/gpu:4", "gres/gpu:4,gres/gpu:2"))
    assert "SLURM_GPUS_PER_NODE" in os.environ


def test_a_header_that_is_overridden_with_no_gpus_leaves_the_steps_those_of_gres(monkeypatch):
    own_job(monkeypatch, f"{OWN} SLURM_GPUS_PER_NODE=0", RECORD.replace("gres/gpu:4", "gres/gpu:0,gres/gpu:4"))
    assert "SLURM_GPUS_PER_NODE" not in os.environ
