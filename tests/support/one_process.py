"""Run the programs of all ranks of one node in this process, on the C engine or on the reference."""

import random

import numpy as np

from hpcdist.collectives.run.host.arguments import DONE, PENDING, EngineLayout, Neighbor, RunArguments
from hpcdist.collectives.run.host.reference import ReferenceEngine
from hpcdist.device.buffers import address_of
from hpcdist.schedule.unbound import BANKS
from hpcdist.transport import EngineLibrary

NO_MPI = EngineLibrary()


def aligned(nbytes):
    memory = np.zeros(nbytes + 4096, np.uint8)
    return memory[-address_of(memory) % 4096 :][:nbytes]


class OneNode:
    """An engine for each of `nodes`, which are the ranks' views of one node. They send no messages."""

    def __init__(self, nodes, compiled, reference=ReferenceEngine):
        self.compiled, bank_nbytes = compiled, nodes[0].bank_nbytes
        self.banks = aligned(len(nodes) * BANKS * bank_nbytes).reshape(len(nodes), -1)
        self.turns = np.zeros((len(nodes), 2), np.uint64)
        neighbors = tuple(Neighbor(address_of(each)) for each in self.banks)
        layouts = [
            EngineLayout(neighbors, n.me, bank_nbytes, address_of(self.turns[n.me]), False, 0, 0, 0) for n in nodes
        ]
        if compiled:
            from hpcdist.kernels import _engine

            self.engines = [_engine.Engine(NO_MPI, layout) for layout in layouts]
        else:
            self.engines = [reference(None, 0, None, layout) for layout in layouts]

    def bind(self, programs, sources, targets):
        """Give each rank its `TypedProgram` and its whole arrays."""
        self._arrays = sources, targets
        self._scratch = [np.empty(program.scratch_nbytes, np.uint8) for program in programs]
        for engine, program, source, target, scratch in zip(
            self.engines, programs, sources, targets, self._scratch, strict=True
        ):
            engine.scratch = scratch
            arguments = RunArguments(address_of(source), address_of(target), length=source.size, key=source.size)
            engine.bind(program.compiled() if self.compiled else program, arguments)

    def run(self, seed=0):
        """Run the bound programs, advancing the ranks in random order. Return each rank's result."""
        luck, results = random.Random(seed), dict.fromkeys(range(len(self.engines)), PENDING)
        assert {engine.begin() for engine in self.engines} == {PENDING}
        while waiting := [rank for rank, code in results.items() if code == PENDING]:
            for rank in luck.sample(waiting, -(-len(waiting) // 2)):
                results[rank] = self.engines[rank].resume(False)
        return [*results.values()]

    def __call__(self, programs, sources, targets, seed=0):
        self.bind(programs, sources, targets)
        assert set(self.run(seed)) == {DONE}
