"""hpcdist uses no name that a supported Python on Linux may lack.

A Python offers a system call only if the C library had it where that Python was built. conda-forge and uv build
against glibc 2.17 or so. The list has what their Python 3.11 lacks, and what glibc has gained since.
"""

import re
from pathlib import Path

import hpcdist

OPTIONAL = {
    "os": r"memfd_create MFD_\w+ pidfd_open P_PIDFD copy_file_range getrandom GRND_\w+ RWF_\w+ "
    r"setns unshare timerfd_\w+ O_TMPFILE",
    "signal": "pidfd_send_signal",
    "socket": r"AF_QIPCRTR AF_VSOCK CAN_\w+ \w*J1939\w* IPPROTO_MPTCP IPV6_DONTFRAG IPV6_\w*PATHMTU SOL_RDS "
    r"SO_INCOMING_\w+ TCP_NOTSENT_LOWAT",
    "fcntl": r"F_OFD_\w+ F_\w*SEAL\w*",
    "mmap": "MADV_FREE",
    "select": "EPOLLEXCLUSIVE",
}


def test_the_source_uses_no_optional_name():
    uses = [rf"\b{module}(\.| import .*\b)({'|'.join(names.split())})\b(?!`)" for module, names in OPTIONAL.items()]
    pattern = re.compile("|".join(uses))
    assert pattern.search("descriptor = os.memfd_create('name')")
    files = sorted(Path(hpcdist.__file__).parent.rglob("*.py"))
    assert len(files) > 100
    assert [(file.name, match[0]) for file in files for match in pattern.finditer(file.read_text())] == []
