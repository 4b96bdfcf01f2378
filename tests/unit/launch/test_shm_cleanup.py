"""Finding and removing the shared-memory files that killed ranks leave behind."""

import mmap
import os
import subprocess
import sys
from pathlib import Path

from hpcdist.launch import shm_cleanup
from hpcdist.tools.doctor import memory
from hpcdist.tools.doctor.finding import OK, WARN
from hpcdist.tools.doctor.memory import MAX_STALE_FILES, HostMemory

USER = os.geteuid()
KILLED, ALONE = f"sm_segment.node7.example.{USER}.6a660001.2", f"sm_segment.vm.{USER}.a1200000.0"


def segment(folder, name, age=3600.0):
    path = folder / name
    path.write_bytes(bytes(mmap.PAGESIZE))
    os.utime(path, (path.stat().st_mtime - age,) * 2)
    return path


def test_only_old_unmapped_segments_of_this_user_are_removed(tmp_path):
    dead, alone = segment(tmp_path, KILLED), segment(tmp_path, ALONE)
    young = segment(tmp_path, f"sm_segment.vm.{USER}.00010001.0", age=0.0)
    foreign = segment(tmp_path, f"sm_segment.vm.{USER + 1}.00010001.0")
    used = segment(tmp_path, f"sm_segment.vm.{USER}.00020001.0")
    other = segment(tmp_path, "mpich_shm_5cab0204_0")
    with open(used, "r+b") as file, mmap.mmap(file.fileno(), 0):
        assert set(shm_cleanup.find(tmp_path)) == {dead, alone}
        assert shm_cleanup.killed(tmp_path) == 1
        assert shm_cleanup.remove(tmp_path) == 2
    assert set(tmp_path.iterdir()) == {young, foreign, used, other}


def test_job_directory_is_kept_until_its_launcher_exits(tmp_path):
    program = f"""
import os
from pathlib import Path
from hpcdist.launch.shm_cleanup import own_folder
print(own_folder(Path({str(tmp_path)!r})), flush=True)
os.execvp("sh", ["sh", "-c", "echo started; read line"])
"""
    command = [sys.executable, "-c", program]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as job:
        folder = Path(job.stdout.readline().strip())
        assert job.stdout.readline() == "started\n"
        segment(folder, KILLED)
        os.utime(folder, (0, 0))
        shm_cleanup.remove(tmp_path)
        assert list(folder.iterdir())
        job.communicate("go on\n")
    shm_cleanup.remove(tmp_path)
    assert not folder.exists()


def test_missing_shared_memory_directory_yields_no_files(tmp_path):
    assert shm_cleanup.find(tmp_path / "shm") == []


def test_doctor_warns_about_many_stale_files():
    assert memory.judge_leftovers({"n1": HostMemory(1, 1, leftovers=MAX_STALE_FILES)}).level == OK
    found = memory.judge_leftovers({"n1": HostMemory(1, 1), "n2": HostMemory(1, 1, leftovers=137)})
    assert (found.level, "n2: 137" in found.found, "n1" in found.found) == (WARN, True, False)
