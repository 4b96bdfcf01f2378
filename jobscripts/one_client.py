"""The example from the Pathways paper: one client runs three sharded functions, each on its own slice of devices.

hpcdist run -n 5 -- python jobscripts/one_client.py
"""

import numpy as np

from hpcdist import controller


@controller.sharded
def double(x):
    """Multiply each element by 2."""
    return x * 2


@controller.sharded
def increment(x):
    """Add 1 to each element."""
    return x + 1


@controller.sharded
def halve(x):
    """Divide each element by 2."""
    return x / 2


def main(client):
    """Run the client on rank 0. All other ranks serve as its hosts."""
    a, b, c = (function.on(client.allocate(2)) for function in (double, increment, halve))

    @client.program
    def f(v):
        x = a(v)
        return b(x), a(c(x))

    y, z = f(client.scatter(np.array([1.0, 2.0]), a.devices))  # returns futures immediately
    print(y.get(), z.get())


if __name__ == "__main__":
    controller.run(main, islands=2)
