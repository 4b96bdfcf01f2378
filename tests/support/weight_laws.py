"""The law "the weights have one value", on sequences of operations that Hypothesis generates for all ranks.

A plain NumPy loop is the reference. All values are small multiples of 1/4, so that it is exact in every precision.
Only rank 0 has a gradient that is not zero, which keeps the mean exact too.
"""

import copy
from dataclasses import dataclass

import numpy as np
from hypothesis import strategies as st
from mpi4py import MPI

from hpcdist import DistributedOptimizer
from hpcdist.checkpoint import Store
from hpcdist.device.transfers import on_host
from hpcdist.optim.precision import TYPES

COMM = MPI.COMM_WORLD
SHAPES = {"w": (3, 5), "layers/0/0": (4,), "layers/0/1": (2, 2), "layers/1": (7,)}
WRITES = ["in_place", "assign", "assign_other_kind", "update", "restore_container", "restore_state", "load", "swap"]
READS = ["forward", "kept_forward", "state", "kept_state", "save", "save_kept"]


@dataclass(frozen=True)
class Case:
    precision: str
    shard: bool
    operations: list


cases = st.builds(
    Case,
    st.sampled_from(["float32", "float16", "bfloat16"]),
    st.booleans(),
    st.lists(st.tuples(st.sampled_from([*WRITES, *READS, "step", "step"]), st.integers(0, 9)), min_size=4, max_size=14),
)


def nested(arrays):
    return {"w": arrays["w"], "layers": [(arrays["layers/0/0"], arrays["layers/0/1"]), arrays["layers/1"]]}


def by_name(weights):
    """Read the arrays as programs do: by key, by iteration and by unpacking."""
    _, (pair, last) = weights.values()
    return dict(zip(SHAPES, ({**weights}["w"], *pair, last), strict=True))


def drawn(seed):
    rng = np.random.default_rng(seed)
    return {name: rng.integers(-4, 5, shape).astype(np.float32) for name, shape in SHAPES.items()}


class Program:
    """Applies each operation to an optimizer and to `plain`, and checks what it reads."""

    def __init__(self, case, put, store):
        self.put = put
        self.store = store
        self.dtype = TYPES[case.precision]
        self.plain = drawn(10)
        self.weights = self.on_device(self.plain)
        settings = {"precision": case.precision, "shard": case.shard, "loss_scale": case.precision != "float32"}
        self.optimizer = DistributedOptimizer(COMM, self.weights, "sgd", 0.25, **settings)
        self.kept_weights = self.optimizer.weights
        self.kept = self.optimizer.state_dict()
        self.saves = 0

    def on_device(self, arrays):
        return nested({name: self.put(array.copy()) for name, array in arrays.items()})

    def check(self, arrays, prefix="", dtype=np.float32):
        for name, expected in self.plain.items():
            values = on_host(arrays[prefix + name])
            np.testing.assert_array_equal(values.astype(dtype).astype("f4"), expected.astype(dtype).astype("f4"), name)

    def saved(self, state):
        self.saves += 1
        self.store.save(self.saves, state, wait=True)
        return self.store.newest()[0]

    def step(self, seed):
        gradients = {name: np.sign(values) for name, values in drawn(seed).items()}
        unpacked = {**self.optimizer.state_dict()} if seed % 2 else None
        factor = COMM.size * (COMM.rank == 0)
        self.optimizer.step(self.on_device({name: factor * values for name, values in gradients.items()}))
        self.plain = {name: values - 0.25 * gradients[name] for name, values in self.plain.items()}
        if unpacked:
            self.check(unpacked, "parameters/")

    def in_place(self, seed):
        name = [*SHAPES][seed % len(SHAPES)]
        self.plain[name] = drawn(seed)[name]
        target = by_name(self.weights)[name]
        target[...] = self.plain[name] if isinstance(target, np.ndarray) else self.put(self.plain[name])

    def assign(self, seed):
        self.plain["layers/1"] = drawn(seed)["layers/1"]
        self.weights["layers"][1] = self.put(self.plain["layers/1"].copy())

    def assign_other_kind(self, seed):
        self.plain["w"] = drawn(seed)["w"]
        self.weights["w"] = np.asfortranarray(self.plain["w"], np.float64)

    def update(self, seed):
        self.plain = drawn(seed)
        self.weights.update(self.on_device(self.plain))

    def restore_container(self, seed):
        self.weights["w"] = self.put(np.zeros(SHAPES["w"], np.float32))  # a restore needs the stored dtype
        self.plain = drawn(seed)
        self.store.restore(self.saved(self.on_device(self.plain)), self.weights)

    def restore_state(self, seed):
        stored = self.saved(self.optimizer.state_dict())
        before = self.plain
        self.update(seed)
        state = self.kept if seed % 2 else self.optimizer.state_dict()
        self.store.restore(stored, state)
        self.optimizer.load_state_dict(state)
        self.plain = before

    def load(self, seed):
        snapshot = copy.deepcopy(self.optimizer.state_dict())
        before = self.plain
        self.update(seed)
        self.optimizer.load_state_dict(snapshot)
        self.plain = before

    def swap(self, seed):
        trained = dict(self.weights)
        before = self.plain
        self.update(seed)
        getattr(self, READS[seed % len(READS)])(seed)
        self.weights.update(trained)
        self.plain = before

    def forward(self, seed):
        self.check(by_name(self.optimizer.weights), dtype=self.dtype)

    def kept_forward(self, seed):
        self.check(by_name(self.kept_weights), dtype=self.dtype)

    def state(self, seed):
        self.check(dict(self.optimizer.state_dict().items()), "parameters/")

    def kept_state(self, seed):
        self.check(self.kept, "parameters/")

    def save(self, seed, state=None):
        stored = {f"parameters/{name}": np.empty(shape, np.float32) for name, shape in SHAPES.items()}
        self.store.restore(self.saved(state or self.optimizer.state_dict()), stored)
        self.check(stored, "parameters/")

    def save_kept(self, seed):
        self.save(seed, self.kept)


def law_for(put):
    """Return the law for the arrays that `put` makes of NumPy's."""

    def law(case, folder):
        with Store(COMM, folder) as store:
            program = Program(case, put, store)
            with program.optimizer:
                for operation, seed in case.operations:
                    getattr(program, operation)(seed)
                for operation in ("kept_state", "kept_forward", "step", "forward"):
                    getattr(program, operation)(0)
                program.check(by_name(program.weights))

    return law
