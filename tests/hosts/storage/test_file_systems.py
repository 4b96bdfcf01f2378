"""Training on MooseFS and GlusterFS, with a client on each host."""

import time
from dataclasses import replace

import pytest
from file_systems import LONG_CACHE, GlusterFS, MooseFS, missing
from storage_runs import STEPS, Training, digests, write_data

from hpcdist.checkpoint.fence import Fence, FencedOut
from hpcdist.checkpoint.reader import check_size, open_state
from hpcdist.train.resuming.other_runs import RunFence, locking_owner_files
from hpcdist.train.resuming.situation import ResumeError
from hpcdist.train.settings.config import Config

MISSING = missing()
pytestmark = [pytest.mark.skipif(MISSING is not None, reason=str(MISSING)), pytest.mark.limit(900)]


@pytest.fixture(scope="module")
def undisturbed():
    with MooseFS(clients=3, cache=LONG_CACHE) as storage:
        write_data(storage)
        training = Training(storage, "run")
        return training.result("n3"), training.accesses()  # that host has nothing in its caches


@pytest.fixture
def expected(undisturbed):
    return undisturbed[0]


@pytest.fixture(
    scope="module",
    params=[(kind, cache) for kind in (MooseFS, GlusterFS) for cache in (0, LONG_CACHE)],
    ids=lambda setting: f"{setting[0].__name__}-cache-{setting[1]}",
)
def storage(request):
    kind, cache = request.param
    with kind(clients=4, cache=cache) as storage:
        write_data(storage)
        yield storage


def test_both_hosts_read_and_save_on_moosefs_with_long_caches(undisturbed):
    result, (first, second) = undisturbed
    assert list(result["checkpoints"]) == ["step-00000014", "step-00000016"]
    assert len(result["best"]) == 1
    assert len(result["log"]) == STEPS
    assert not result["drafts"]
    assert set(second) >= {"loading", "training", "evaluating", "saving"}
    assert set(first) == {*second, "starting", "pruning", "finishing"}


def test_a_save_survives_an_outage_of_glusterfs(expected):
    with GlusterFS(bricks=1) as storage:  # the order in which several bricks return depends on timing
        write_data(storage)
        training = Training(storage, "run", "--checkpoint-mode wait", pause="0:saving:0", HPCDIST_STORAGE_TIMEOUT=300)
        training.release_without_servers()
        training.job.wait_for(lambda: "retrying" in training.job.output())
        storage.start_servers()
        assert training.result() == expected


@pytest.mark.soak
def test_a_host_that_has_cached_its_own_token_notices_a_takeover(storage):
    old = Fence(storage.seen_from("n1") / "fenced")
    old.run(tuple)
    Fence(storage.seen_from("n2") / "fenced")
    with pytest.raises(FencedOut):
        old.run(tuple)


@pytest.mark.soak
def test_a_run_resumes_on_other_hosts(storage, expected):
    Training(storage, "moved", steps=STEPS // 2).job.finish()
    resumed = Training(storage, "moved", hosts=("n3", "n4"))
    assert resumed.result() == expected
    assert f"after {STEPS // 2} of {STEPS} steps" in resumed.job.output()


@pytest.mark.soak
def test_a_job_on_other_hosts_takes_over_a_live_run(storage, undisturbed):
    expected, accesses = undisturbed
    halfway = accesses[0]["evaluating"] // 2
    old = Training(storage, "contested", "--checkpoint-mode wait", pause=f"0:evaluating:{halfway}")
    old.wait_until_paused()
    new = Training(storage, "contested", hosts=("n3", "n4"))
    assert "resumed from" in new.job.finish()
    old.release()
    assert old.job.exit_code() != 0
    assert "taken over by another run" in old.job.output()
    assert new.result() == expected


@pytest.mark.soak
def test_a_host_remembers_the_folder_as_missing(storage, expected):
    assert not (storage.seen_from("n2") / "awaited").exists()
    assert Training(storage, "awaited").result() == expected


@pytest.mark.soak
def test_a_host_remembers_a_renamed_folder_under_its_old_name(storage, expected):
    first = Training(storage, "reused", steps=2)
    first.job.finish()
    saved = digests(first.out / "checkpoints")
    renamed = first.out.rename(first.out.with_name("renamed"))
    assert Training(storage, "reused").result() == expected
    assert digests(renamed / "checkpoints") == saved


@pytest.mark.soak
def test_a_host_remembers_the_size_of_an_unfinished_file(storage):
    reader = storage.seen_from("n1")
    writer = storage.seen_from("n2")
    content = (reader / "data.h5").read_bytes()
    for name in ("measured.h5", "opened.h5"):
        (writer / name).touch()
        assert (reader / name).stat().st_size == 0
        (writer / name).write_bytes(content)
    time.sleep(2)  # GlusterFS has a second cache, of 1 s, outside the kernel
    check_size(reader, "measured.h5", len(content))
    with open_state(reader / "opened.h5") as file:
        assert file["test/y"][()].size


@pytest.mark.soak
@pytest.mark.parametrize("prunes_first", [True, False])
def test_a_run_over_its_quota_continues_with_fewer_checkpoints(expected, prunes_first):
    with MooseFS() as storage:
        write_data(storage)
        first = Training(storage, "run", "--keep 4", steps=STEPS // 2)
        first.job.finish()
        folder = first.out / "checkpoints"
        saved = digests(folder)
        used = sum(path.stat().st_size for path in folder.glob("step-*/*"))
        storage.set_quota("run/checkpoints", int(used * (0.9 if prunes_first else 1.1)))
        refused = Training(storage, "run", "--keep 4", HPCDIST_STORAGE_TIMEOUT=1)
        assert refused.job.exit_code() != 0
        assert "quota" in refused.job.output()
        assert digests(folder) == saved
        if prunes_first:
            storage.shell("n1", f"hpcdist checkpoint prune {storage.mount_point}/run/checkpoints --keep 1")
        assert Training(storage, "run").result() == expected


@pytest.mark.soak
def test_a_folder_that_is_declared_local_gets_a_whole_checkpoint():
    with MooseFS() as storage:
        write_data(storage)
        refused = Training(storage, "/dev/shm/run").job
        assert refused.exit_code() != 0
        assert "not visible on n2" in refused.output()
        Training(storage, "/dev/shm/run", "--local-checkpoints").job.finish()
        storage.shell("n1", "hpcdist checkpoint verify /dev/shm/run/checkpoints/step-00000016")


@pytest.mark.soak
def test_a_node_local_folder_for_sharded_state_is_refused_before_the_first_step():
    with MooseFS() as storage:
        write_data(storage)
        job = Training(storage, "/dev/shm/run", "--shard-optimizer", "--local-checkpoints").job
        assert job.exit_code() != 0
        assert "choose a directory that all nodes share" in job.output()
        assert not storage.shell("n1", "find /dev/shm -name log.csv -exec tail -n +2 {} +")


def test_another_host_sees_that_a_run_is_alive(storage):
    first, second = (Config(out=host, checkpoint_dir=str(storage.seen_from(host) / "live")) for host in ("n1", "n2"))
    with locking_owner_files():
        RunFence(first)
        with pytest.raises(ResumeError, match="holds its lock"):
            RunFence(second)
        RunFence(replace(second, out=first.out))
