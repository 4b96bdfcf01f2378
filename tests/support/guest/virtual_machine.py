"""Run a Python program in a QEMU guest whose network link leads nowhere.

The guest sees this machine's /usr, Python and checkout read-only, and the job's folder as /job. It needs no KVM.
"""

import shlex
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]

# Ranks that poll would take most of the one emulated core from the rank that has work.
SLEEPING_YIELD = "#include <unistd.h>\nint sched_yield(void) { return usleep(3000); }\n"

# In place of ssh, this gives mpirun's daemon another host name in the same guest.
REMOTE_SHELL = """#!/bin/sh
host=$1
shift
exec unshare --uts sh -c "hostname $host; $*"
"""

BOOT = """
mkdir /guest
mount -t tmpfs root /guest
cd /guest
mkdir dev etc job proc root run sys tmp
ln -s usr/bin usr/sbin usr/lib usr/lib64 .
share() {{ mkdir -p ".$2"; mount -t 9p -o trans=virtio,msize=512000,ro,cache=loose "$1" ".$2"; }}
{shares}
mount --bind /job job
mount -t proc proc proc
mount -t sysfs sys sys
mount -t devtmpfs dev dev
mkdir dev/shm dev/pts
mount -t tmpfs shm dev/shm
mount -t devpts pts dev/pts
echo root:x:0:0::/root:/bin/sh >etc/passwd
printf '127.0.0.1 localhost\\n10.9.0.1 host0\\n' >etc/hosts
echo 'hosts: files' >etc/nsswitch.conf
hostname host0
ip link set lo up
ip link set eth0 mtu 4200 up
ip address add 10.9.0.1/24 dev eth0
ulimit -l unlimited
chroot . /usr/bin/env --chdir /tmp {command}
"""
KERNEL_OPTIONS = "console=ttyS0 quiet panic=-1 mitigations=off norandmaps nowatchdog no_timer_check tsc=reliable"


def run_in_guest(kernel, folder, program, seconds, shares=()):
    """Boot the files that build_kernel.sh has put in `kernel`, run `program`, and return the console's output.

    `program` lists a script and its arguments. The guest also sees the folders `shares`, read-only.
    """
    prefix = Path(sys.prefix).resolve()
    shared = sorted({Path("/usr"), Path(sys.base_prefix), prefix, ROOT, *map(Path, shares)})
    _write_job(folder, shared, prefix, program)
    command = ["qemu-system-x86_64", "-accel", "tcg", "-cpu", "Nehalem", "-smp", "1", "-m", "2048"]
    command += ["-nodefaults", "-no-reboot", "-display", "none", "-serial", "file:console.log"]
    command += ["-kernel", kernel / "vmlinuz", "-initrd", kernel / "initrd", "-append", KERNEL_OPTIONS]
    command += ["-netdev", "hubport,id=link,hubid=0"]
    command += ["-device", "virtio-net-pci,netdev=link,romfile=,speed=100000,duplex=full"]
    command += ["-virtfs", "local,path=.,mount_tag=job,security_model=none"]
    for tag, path in enumerate(shared):
        options = "security_model=none,readonly=on,multidevs=remap"
        command += ["-virtfs", f"local,path={path},mount_tag=share{tag},{options}"]
    subprocess.run(command, cwd=folder, stdin=subprocess.DEVNULL, timeout=seconds, check=True)
    return (folder / "console.log").read_text(errors="replace")


def _write_job(folder, shared, prefix, program):
    compiler = ["cc", "-shared", "-fPIC", "-xc", "-", "-o", folder / "yield.so"]
    subprocess.run(compiler, input=SLEEPING_YIELD, text=True, check=True)
    (folder / "remote-shell").write_text(REMOTE_SHELL)
    (folder / "remote-shell").chmod(0o755)
    variables = [
        f"PATH={prefix}/bin:/usr/bin:/usr/sbin",
        f"PYTHONPATH={ROOT}:{ROOT}/tests",
        "HOME=/root",
        "OMP_NUM_THREADS=1",
        "LD_PRELOAD=/job/yield.so",
        "PRTE_MCA_plm_ssh_agent=/job/remote-shell",
    ]
    shares = "\n".join(shlex.join(["share", f"share{tag}", str(path)]) for tag, path in enumerate(shared))
    command = shlex.join([*variables, "python", "-u", *map(str, program)])
    (folder / "boot").write_text(BOOT.format(shares=shares, command=command))
