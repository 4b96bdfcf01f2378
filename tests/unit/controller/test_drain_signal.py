"""An island asks once to be drained, although the job script repeats the signal."""

import signal
import threading
from types import SimpleNamespace
from unittest.mock import Mock

from hpcdist.controller.start import _drain_on_signal


def test_a_repeated_signal_asks_again_only_after_a_refusal(caplog):
    address = Mock(**{"ask.side_effect": ["no other island", ""]})
    others = set(threading.enumerate())
    with _drain_on_signal(address, SimpleNamespace(rank=1, job=range(1, 3))):
        for _ in range(4):
            signal.raise_signal(signal.SIGUSR1)
            for thread in set(threading.enumerate()) - others:
                thread.join()
    assert address.ask.call_count == 2
    assert caplog.text.count("keeps serving") == 1
