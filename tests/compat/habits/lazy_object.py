"""A script whose part and batches hold an object that raises when it is inspected."""

from types import SimpleNamespace

import hpcdist


class Lazy:
    def __getattribute__(self, name):
        raise ConnectionError("not connected yet")


part = SimpleNamespace(state_dict=dict, load_state_dict=len, service=Lazy())
assert len([*hpcdist.Run("out", save_every=1, part=part).enumerate([part] * 3)]) == 3
