"""The rendezvous file (`controller.json`) through which separate MPI jobs find a running controller.

The file holds the controller's address, the shared secret for mutual authentication, and the client's command line.
Attached hosts run the same command so that they can import the client's sharded functions; a service has no such
command. Only the owner may read the file.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from hpcdist.errors import LaunchError
from hpcdist.util import atomic_files
from hpcdist.util.listener import LIMIT, Contact, ask

# Environment variables with the path of the rendezvous file: the client writes the file, attaching hosts read it.
OPENED, ATTACHED = "HPCDIST_CONTROLLER", "HPCDIST_ATTACH"
DEVICE = "HPCDIST_ATTACH_DEVICE"  # environment variable with the value of `attach --device`
JOIN, LEAVE, STATUS, DRAIN, CONNECT, STOP = "join", "leave", "status", "drain", "connect", "stop"  # request types
FUNCTIONS, INTERRUPT = "functions", "interrupt"
STOP_LIMIT = 40.0  # seconds after which a service that is stopping aborts its job
OWN = 0o600  # file mode: owner only, because the file contains the secret
PAUSE = 0.2  # seconds between attempts to reach the controller


class Address(NamedTuple):
    """Contents of `controller.json`, the rendezvous file that tells other MPI jobs how to join a running controller.

    Attributes:
        contact: Host name, addresses and port on which the controller listens.
        secret: Shared secret, hex-encoded.
        folder: Working directory of the client.
        command: Arguments with which the client's Python interpreter was started; empty for a service.
    """

    contact: Contact
    secret: str
    folder: str
    command: tuple[str, ...]

    def ask(self, question: str, limit: float | None = LIMIT, **about: Any) -> Any:
        """Send a request to the controller and return the reply, waiting up to `limit` seconds (None: no timeout)."""
        return ask(self.contact, bytes.fromhex(self.secret), {"question": question, **about}, answers=limit)


@contextmanager
def announced(file: Path, contact: Contact, secret: bytes, is_service: bool = False) -> Iterator[None]:
    """Publish the controller's address and secret in `file` during the `with` block, so that other jobs can join."""
    address = Address(contact, secret.hex(), os.getcwd(), () if is_service else tuple(sys.orig_argv[1:]))
    text = json.dumps(address._asdict()).encode()
    with (
        atomic_files.replacing(file) as draft,
        atomic_files.opened(draft, os.O_CREAT | os.O_EXCL | os.O_WRONLY, OWN) as descriptor,
    ):
        os.write(descriptor, text)
    try:
        yield
    finally:
        if file.exists() and file.read_bytes() == text:  # otherwise a newer controller owns the file
            file.unlink()


def read_address(file: Path) -> Address:
    """Read a running controller's address and secret from its rendezvous file (usually `controller.json`).

    Raises:
        LaunchError: The file is malformed, is owned by another user, or grants permissions to other users.
        FileNotFoundError: The file does not exist.
    """
    with atomic_files.opened(file) as descriptor:
        found = os.fstat(descriptor)
        if found.st_uid != os.geteuid() or found.st_mode & 0o077:
            raise LaunchError(
                f"{file} must be owned by you and inaccessible to other users, because it names a command that runs "
                f"under your account; got owner uid {found.st_uid} and mode {found.st_mode & 0o777:o}. "
                "Start the controller again to write a new file."
            )
        text = os.read(descriptor, found.st_size)
    try:
        fields = json.loads(text)
        host, addresses, port = fields["contact"]
        contact = Contact(host, tuple(addresses), port)
        return Address(contact, fields["secret"], fields["folder"], tuple(fields["command"]))
    except (ValueError, KeyError, TypeError) as error:
        raise LaunchError(f"{file} is not a valid controller file (check --file): {error!r}") from None


def reach(file: Path, question: str, patience: float, **about: Any) -> tuple[Address, Any]:
    """Send a request to the controller named in a rendezvous file, retrying until the controller is up.

    Args:
        file: Path of the rendezvous file.
        question: Request type: JOIN, LEAVE, STATUS, FUNCTIONS, DRAIN or STOP.
        patience: Seconds to keep retrying while the file is missing or the controller is unreachable.
        about: Parameters of the request. The key `limit` instead sets the reply timeout in seconds.

    Returns:
        The contents of the file, and the controller's reply.

    Raises:
        LaunchError: No controller replied within `patience` seconds, or the file is invalid.
    """
    deadline = time.monotonic() + patience
    while True:
        try:
            address = read_address(file)
            return address, address.ask(question, **about)
        except OSError as error:
            if time.monotonic() > deadline:
                raise LaunchError(
                    f"cannot reach a controller through {file}: {error}. Check --file and that it is running."
                ) from None
        time.sleep(PAUSE)
