"""Create and enter Linux namespaces with util-linux's `unshare` and `nsenter`.

A set of namespaces lives as long as its init process (called `first` in this package). No namespace is bind-mounted
under a name, so none can leak.

A virtual cluster has one set per host and one for the switch that connects the hosts. The hosts' PID namespaces are
nested in the switch's. When the switch's init process exits, the kernel therefore kills every process of every host and
removes their interfaces. While a cluster is being set up, that process also exits if its creator dies.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from hpcdist.util.text_files import printable_lines

ALL_NAMESPACES = ("--mount", "--uts", "--ipc", "--net", "--pid")

EXITING = 0x4  # PF_EXITING in the flags field of /proc/PID/stat

TIMEOUT = 20.0  # timeout in seconds; each operation takes milliseconds on an idle machine

TOOLS = {"ip": "iproute2", "tc": "iproute2", "nsenter": "util-linux", "unshare": "util-linux",
         "setpriv": "util-linux", "mount": "mount", "hostname": "hostname"}  # fmt: skip

# Init scripts. Each reads its PID from the machine's /proc, before a /proc for the new PID namespace is mounted.
SWITCH = """
set -e
read -r pid rest < /proc/self/stat
hostname "$1"
mount --bind "$2/hosts" /etc/hosts
mount -t tmpfs tmpfs "$2/tmp"
echo "$pid"
read -r stay
exec env --ignore-signal=CHLD sleep infinity < /dev/null > /dev/null
"""  # `read` fails and exits the shell if the writer dies; ignoring SIGCHLD makes the kernel reap orphans

HOST = """
set -e
read -r pid rest < /proc/self/stat
hostname "$1"
mount -t proc proc /proc
mount -t tmpfs -o mode=1777 tmpfs /dev/shm
mount -t tmpfs tmpfs "$2/tmp"
echo "$pid"
exec env --ignore-signal=CHLD sleep infinity < /dev/null > /dev/null
"""


class NamespaceError(RuntimeError):
    """The machine does not allow creating namespaces, a required tool is missing, or a command failed."""


@dataclass(frozen=True)
class Process:
    """A process on this machine, identified by PID and start time because PIDs are reused.

    Attributes:
        pid: Process ID in the machine's PID namespace.
        born: Start time, in clock ticks since boot.
    """

    pid: int
    born: int

    @classmethod
    def of(cls, pid: int) -> Process:
        """Return the process that currently has this PID.

        Raises:
            ProcessLookupError: If no process has this PID.
        """
        fields = _stat(pid)
        if fields is None:
            raise ProcessLookupError(f"no process {pid}")
        return cls(pid, int(fields[19]))

    def alive(self) -> bool:
        """Return whether the process exists and has not begun to exit.

        For the init process of a namespace, this becomes false before the kernel kills the namespace's other processes.
        """
        fields = self._fields()
        return fields is not None and not int(fields[6]) & EXITING

    def gone(self) -> bool:
        """Return whether the process has fully exited. A zombie counts as exited."""
        fields = self._fields()
        return fields is None or fields[0] in "ZX"

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit. Killing an init process kills its whole PID namespace."""
        if self.alive():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
        wait_until(self.gone, f"process {self.pid} to exit after SIGKILL")

    def _fields(self) -> list[str] | None:
        fields = _stat(self.pid)
        return fields if fields is not None and int(fields[19]) == self.born else None


def _stat(pid: int) -> list[str] | None:
    """Return the fields of /proc/PID/stat, starting at the third (state), or None if there is no such process."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except (FileNotFoundError, ProcessLookupError):
        return None


def wait_until(condition: Callable[[], bool], what: str) -> None:
    """Poll until `condition()` is true. `what` names the awaited event for the timeout message.

    Raises:
        NamespaceError: If the condition is still false after 20 s.
    """
    give_up = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > give_up:
            raise NamespaceError(f"timed out after {TIMEOUT:.0f} s waiting for {what}")
        time.sleep(0.01)


def check_tools() -> None:
    """Check that the system tools needed for virtual hosts, such as ip, tc, nsenter and unshare, are installed.

    Appends /usr/sbin and /sbin to PATH, because the PATH of ordinary users often lacks them.

    Raises:
        NamespaceError: If tools are missing. The message names the packages to install.
    """
    os.environ["PATH"] = os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/sbin", "/sbin"])
    missing = [tool for tool in TOOLS if shutil.which(tool) is None]
    if missing:
        packages = " ".join(sorted({TOOLS[tool] for tool in missing}))
        raise NamespaceError(
            f"{', '.join(missing)} not found, but required for virtual hosts; run as root: apt-get install {packages}"
        )


def start_switch(name: str, folder: Path) -> tuple[Process, IO[str]]:
    """Create the Linux namespaces that hold a virtual cluster's network switch and also act as its head node.

    Args:
        name: Host name to set in the new namespaces.
        folder: The cluster's state directory. Its `hosts` file is mounted over /etc/hosts. Its `tmp` directory holds
            the launchers' session files; each host mounts a private tmpfs there.

    Returns:
        The init process and a pipe to it. Write a line to the pipe to keep the switch running; if the pipe is closed
        before that, the init process exits.
    """
    rootless = [] if os.geteuid() == 0 else ["--user", "--map-root-user"]
    return _start(
        ["unshare", *rootless, "--fork", *ALL_NAMESPACES, "sh", "-c", SWITCH, "sh", name, str(folder)], folder
    )


def start_host(switch: Process, name: str, folder: Path) -> Process:
    """Create a virtual host's namespaces, nested in those of the cluster's `switch`, and return its init process."""
    unshare = ["unshare", "--fork", *ALL_NAMESPACES, "sh", "-c", HOST, "sh", name, str(folder)]
    return start_daemon(switch, unshare, folder)


def start_daemon(switch: Process, command: Sequence[str], folder: Path) -> Process:
    """Start `command` in the namespaces of the cluster's `switch`, and return the process whose PID it prints."""
    detach = ["sh", "-c", '"$@" &', "sh"]  # reparents it to the switch's init process
    process, pipe = _start([*enter(switch, *ALL_NAMESPACES), *detach, *command], folder)
    pipe.close()
    return process


def _start(command: list[str], folder: Path) -> tuple[Process, IO[str]]:
    """Run `command`, which creates namespaces and prints the PID of their init process.

    Returns that init process and a pipe to its stdin. Error output goes to the file `log` in `folder`.
    """
    log = folder / "log"
    with log.open("w") as messages:
        started = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=messages,
            start_new_session=True,
            text=True,
            bufsize=1,
        )
    assert started.stdin
    assert started.stdout
    with started.stdout:
        number = started.stdout.readline()
    if not number:
        started.stdin.close()
        started.wait(TIMEOUT)
        raise NamespaceError(_refused(log.read_text().strip()))
    return Process.of(int(number)), started.stdin


def _refused(message: str) -> str:
    """Return the error text, with a remedy, for a failure to create namespaces."""
    if os.geteuid() == 0:
        return (
            f"cannot create namespaces as root: {message}. If this is a container, start it with --privileged, or "
            "with --cap-add SYS_ADMIN --cap-add NET_ADMIN and no seccomp or AppArmor profile"
        )
    return (
        f"cannot create namespaces as an unprivileged user: {message}. Virtual hosts need their own interfaces and "
        "mounts. Run as root, or enable unprivileged user namespaces: sysctl user.max_user_namespaces, "
        "kernel.unprivileged_userns_clone=1 (Debian) or kernel.apparmor_restrict_unprivileged_userns=0 (Ubuntu)"
    )


def enter(first: Process, *namespaces: str) -> list[str]:
    """Return the `nsenter` prefix that runs a command in the namespaces of the process `first`.

    `namespaces` selects the namespaces to enter, as nsenter options such as "--net".
    """
    user = [] if os.geteuid() == 0 else ["--user"]
    return ["nsenter", "--target", str(first.pid), "--preserve-credentials", *user, *namespaces, "--"]


def call(
    first: Process,
    command: Sequence[str],
    kinds: Sequence[str] = ("--net",),
    environment: Mapping[str, str] | None = None,
) -> str:
    """Run `command` in the namespaces of the process `first` and return its stdout.

    `kinds` selects the namespaces to enter; the default is only the network namespace.

    Raises:
        NamespaceError: If the command fails (the message includes its stderr) or takes longer than 20 s.
    """
    argv = [*enter(first, *kinds), *command]
    try:
        done = subprocess.run(argv, capture_output=True, text=True, timeout=TIMEOUT, check=False, env=environment)
    except subprocess.TimeoutExpired:
        raise NamespaceError(f"`{' '.join(command)}` timed out after {TIMEOUT:.0f} s") from None
    if done.returncode:
        first_line, *rest = done.stderr.strip().split("\n")
        reason = f"`{' '.join(command)}` failed with exit code {done.returncode}: {first_line}"
        raise NamespaceError(printable_lines(reason, *rest))
    return done.stdout


def namespace_processes(first: Process, kind: str) -> list[Process]:
    """Return all other processes that share the `kind` namespace ("pid" or "net") with the process `first`."""
    home = os.readlink(f"/proc/{first.pid}/ns/{kind}")
    found = []
    for entry in os.listdir("/proc"):
        with contextlib.suppress(OSError):
            if entry.isdigit() and int(entry) != first.pid and os.readlink(f"/proc/{entry}/ns/{kind}") == home:
                found.append(Process.of(int(entry)))
    return found
