"""Write a legal mpi4py program from a seed, as one function for each rank.

Steps are drawn in one global order, and a rank waits only for earlier steps of the others, so no program can deadlock.
"""

from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from random import Random

from soak.generated_programs.calls import Call, draw_count, object_calls

HEADER = """\
import atexit, gc, sys, time
import numpy as np
from mpi4py import MPI
from soak.generated_programs.support import *
{imports}
begin(__name__)
gc.set_threshold({threshold})
world = adopt(MPI.COMM_WORLD)
"""


@dataclass(eq=False)
class Comm:
    """A communicator: its variable, its ranks in the world, and the steps that must precede its end."""

    name: str
    ranks: list[int]
    unfinished: list = field(default_factory=list)
    has_wildcard: bool = False  # a receive from any source could match any later message


class Program:
    """The source of one program. With `is_own`, hpcdist's calls replace those of mpi4py; all draws stay the same."""

    def __init__(self, seed, size, is_own=False):
        self.random, self.seed, self.is_own = Random(seed), seed, is_own
        self.lines, self.depth, self.number = [[] for _ in range(size)], 1, 0
        self.world = Comm("world", list(range(size)))
        self.comms, self.frees = [self.world], []
        steps = {self.call: 30, self.create: 12, self.retire: 7, self.message: 4, self.nonblocking: 4}
        steps |= {self.resume: 8, self.threads: 2, self.signal: 2, self.repeat: 3}
        steps |= {self.busy: 2, self.late: 3, self.drain: 3}
        for step in self.random.choices([*steps], [*steps.values()], k=self.random.randrange(6, 24)):
            step(self.random.choice(self.comms + self.comms[-1:]))
        for unfinished in [*(comm.unfinished for comm in self.comms), self.frees]:
            self.finish(unfinished)
        with self.block(self.world, "if __name__ == '__main__':"):
            self.ending = self.end()
        header = HEADER.format(
            imports="import hpcdist.collectives.call.calls" * is_own, threshold=self.random.choice([700, 700, 20])
        )
        functions = (f"\ndef rank_{rank}():\n" + "\n".join(lines) + "\n" for rank, lines in enumerate(self.lines))
        self.source = f"{header}{''.join(functions)}\nglobals()[f'rank_{{world.rank}}']()\n"

    def emit(self, rank, *lines):
        self.lines[rank] += ["    " * self.depth + line for line in lines]

    def emit_all(self, comm, *lines):
        for rank in comm.ranks:
            self.emit(rank, *lines)

    @contextmanager
    def block(self, comm, head):
        self.emit_all(comm, head)
        self.depth += 1
        yield
        self.depth -= 1

    def label(self):
        self.number += 1
        return f"{self.seed}.{self.number}"

    def spelled(self, comm):
        """Return an expression for the communicator, or for a copy of it."""
        copies = ["adopt(MPI.Intracomm({}))", "adopt(MPI.Intracomm.f2py({}.py2f()))"]
        return self.random.choice(["{}"] * 12 + copies).format(comm.name)

    def texts(self, comm, method=None, is_blocking=True):
        call = Call(self.random, self.label(), len(comm.ranks), method)
        for index, rank in enumerate(comm.ranks):
            yield rank, call.text(self.spelled(comm), index, self.number, is_blocking)

    def finish(self, unfinished):
        while unfinished:
            unfinished.pop(self.random.randrange(len(unfinished)))()

    # --- steps ---

    def resume(self, comm):
        """Take one of the steps that were put off."""
        for unfinished in filter(None, (comm.unfinished, self.frees)):
            unfinished.pop(self.random.randrange(len(unfinished)))()

    def call(self, comm, can_pickle=True, can_be_own=True):
        """Make a blocking call, perhaps several times: the drop-in takes only later calls through compiled code."""
        with self.block(comm, f"for _ in range({self.random.choice([1, 2, 3])}):"):
            if can_pickle and self.random.random() < 0.15:
                label, calls = self.label(), object_calls(self.random, [self.spelled(comm) for _ in comm.ranks])
                for rank, call in zip(comm.ranks, calls, strict=True):
                    self.emit(rank, f"note('{label} object', without_gc(lambda: {call}))")
                return
            for rank, text in self.texts(comm):
                self.emit(rank, *text.before, (self.is_own and can_be_own and text.own) or text.library, text.after)

    def nonblocking(self, comm):
        for rank, text in self.texts(comm, is_blocking=False):
            self.emit(rank, *text.before, f"q{self.number} = {text.library}")
            comm.unfinished.append(partial(self.emit, rank, f"q{self.number}.Wait()", text.after))

    def message(self, comm):
        """Start a message that is still pending, on one side or both, during later calls."""
        if len(comm.ranks) < 2 or comm.has_wildcard:
            return
        (sender, receiver), label = self.random.sample(range(len(comm.ranks)), 2), self.label()
        count, n, kind = draw_count(self.random, "d"), self.number, self.random.choice(["send", "receive", "both"])
        comm.has_wildcard = kind == "receive" and comm is not self.world
        send = f"{comm.name}.Issend(values({n}, {count}, 'd'), {receiver}, 0)"
        receive = f"{comm.name}.Irecv(m{n} := np.zeros({count}){'' if comm.has_wildcard else f', {sender}, 0'})"
        self.emit(comm.ranks[receiver], f"q{n} = {receive}")
        wait = partial(self.emit, comm.ranks[receiver], f"q{n}.Wait()", f"note('{label} message', m{n})")
        if kind == "receive" and comm.has_wildcard:
            comm.unfinished.append(lambda: (self.emit(comm.ranks[sender], f"{send}.Wait()"), wait()))
            return
        self.emit(comm.ranks[sender], f"q{n} = {send}")
        comm.unfinished.append(partial(self.emit, comm.ranks[sender], f"q{n}.Wait()"))
        wait() if kind == "send" else comm.unfinished.append(wait)

    def create(self, parent, how=None):
        random, size, label = self.random, len(parent.ranks), self.label()
        kinds = ["Dup", "Dup", "Idup", "Split", "Split", "Split_type", "Create", "Create_group", "Create_cart", "Sub"]
        how, name, order = how or random.choice(kinds), f"c{self.number}", random.sample(range(size), size)
        how = "Create" if how == "Create_group" and parent.has_wildcard else how  # Open MPI sends it messages
        groups, arguments = [list(range(size))], [""] * size
        if how == "Split":
            colors = random.choices([0, 1, "MPI.UNDEFINED"], [6, 2, 1], k=size)
            groups = [[rank for rank in order if colors[rank] == color] for color in (0, 1)]
            arguments = [f"{colors[rank]}, {order.index(rank)}" for rank in range(size)]
        elif how == "Split_type":
            groups, arguments = [order], [f"MPI.COMM_TYPE_SHARED, {order.index(rank)}" for rank in range(size)]
        elif how in ("Create", "Create_group"):
            groups = [order[: random.randint(min(2, size), size)]]
            arguments = [f"{parent.name}.group.Incl({groups[0]})"] * size
        elif how in ("Create_cart", "Sub"):
            arguments = [str([2, 2] if size == 4 else [1, size])] * size
            groups = [[0, 1], [2, 3]] if how == "Sub" and size == 4 else groups
        for index, rank in enumerate(parent.ranks):
            made = f"{self.spelled(parent)}.{'Create_cart' if how == 'Sub' else how}({arguments[index]})"
            if how != "Create_group" or index in groups[0]:
                self.emit(rank, f"{name}{', request' * (how == 'Idup')} = {made}{'.Sub([0, 1])' * (how == 'Sub')}")
        if how == "Idup":
            # Open MPI can hang if another duplicate is made meanwhile, as a first lowercase or hpcdist call does.
            for _ in range(random.randrange(2)):
                self.call(parent, can_pickle=False, can_be_own=False)
            self.emit_all(parent, "request.Wait()")
        for group in filter(None, groups):
            self.comms.append(Comm(name, [parent.ranks[index] for index in group]))
            self.emit_all(self.comms[-1], f"note('{label} {how}', {name}.rank, {name}.size)")
        return self.comms[-1]

    def retire(self, comm):
        """Stop using a communicator. Each rank frees it in its own way and at its own time, or none does."""
        if comm is self.world:
            self.emit_all(comm, "world.free()")  # which does nothing
            return
        self.finish(comm.unfinished)
        self.comms.remove(comm)
        ways = ["{}.Free()", "{}.Free()", "{}.free()", "Finalizer({}.free)", "Finalizer({}.free, in_cycle=True)"]
        for rank in comm.ranks if self.random.random() < 0.9 else ():
            free = partial(self.emit, rank, self.random.choice(ways).format(comm.name))
            free() if self.random.random() < 0.6 else self.frees.append(free)

    def threads(self, comm):
        """Use several communicators at once, of which some are new."""
        comms, names = [comm, *(self.create(comm, "Dup") for _ in range(self.random.randint(1, 2)))], []
        for each in comms:
            # mpi4py's first lowercase reduction duplicates the communicator with the GIL held, which can deadlock.
            self.emit_all(each, f"without_gc(lambda: {each.name}.allreduce(0))")
            names.append(f"thread_{each.name}")
            with self.block(each, f"def {names[-1]}():"):
                for _ in range(self.random.randint(1, 3)):
                    self.call(each)
        for rank in comm.ranks:
            self.emit(rank, f"in_threads({', '.join(self.random.sample(names, len(names)))})")
        for each in comms[1:]:
            self.retire(each)

    def busy(self, comm):
        """Make a call while some ranks have a thread that wants the GIL all the time."""
        with self.block(comm, f"with busy_thread(world.rank in {self.random.choices(comm.ranks, k=2)}):"):
            self.call(comm)

    def late(self, comm):
        """Start a message, and make calls for which one rank never has to wait."""
        self.message(comm)
        rank = self.random.choice(comm.ranks)
        with self.block(comm, "for _ in range(2):"):
            self.emit(rank, "time.sleep(0.003)")
            self.call(comm)

    def drain(self, comm):
        """Repeat a call until messages have arrived. Their sender is always late, and makes no other call."""
        if len(comm.ranks) < 2 or comm.has_wildcard:
            return
        random, label = self.random, self.label()
        sender, receiver = random.sample(range(len(comm.ranks)), 2)
        shape = random.choice([(1, 300_000), (100, 3000), (30, 40_000)])
        count = random.choice([1, 1, 5000, 70_000])
        op = random.choice(["SUM", "LOR", "MAX"])
        own = f"hpcdist.allreduce({comm.name}, x, op={op.lower()!r})"
        reduce = own if self.is_own else f"{comm.name}.Allreduce(MPI.IN_PLACE, x, MPI.{op})"
        messages = f"{comm.name}, {sender}, {receiver}, {shape}"
        self.emit_all(comm, f"note('{label} drain', until_delivered({messages}, {count}, lambda x: {reduce}))")

    def signal(self, comm):
        """Raise from a signal handler during a call. hpcdist's own calls are documented not to survive that."""
        if len(comm.ranks) > 1:
            sender, victim = self.random.sample(comm.ranks, 2)
            self.emit(sender, f"interrupt({victim})")
            for rank, text in self.texts(comm):
                call = f"interrupted({sender}, lambda: {text.library})" if rank == victim else text.library
                self.emit(rank, *text.before, call, text.after)

    def repeat(self, comm):
        """Make the same inexact reduction now and later. Its bits must not change."""
        label, code, size = self.label(), self.random.choice("fd"), len(comm.ranks)
        count, method = (
            draw_count(self.random, code),
            self.random.choice(["Allreduce", "Reduce", "Reduce_scatter_block"]),
        )
        own = f"hpcdist.{method.lower().removesuffix('_block')}({comm.name}, x, out=y)"
        lines = [
            f"x = noise(world.rank, {count * size if 'block' in method else count}, {code!r})",
            f"y = np.zeros({count}, {code!r})",
            own if self.is_own else f"{comm.name}.{method}(x, y)",
            f"note_same_bits('{label} {method}', y)",
        ]
        self.emit_all(comm, *lines, *lines)
        comm.unfinished += [partial(self.emit_all, comm, *lines)] * 2

    def end(self):
        """End the job, and return a description of the ending."""
        how = self.random.choice(["return", "sys.exit(0)", "sys.exit(3)", "MPI.Finalize()", "raise KeyError"])
        late = "nothing" if how == "MPI.Finalize()" else self.random.choice(["nothing", "atexit", "__del__"])
        if late != "nothing":
            comms = [self.random.choice(self.comms), self.create(self.world, "Dup")]
            with self.block(self.world, "def late():"):
                for comm in self.random.choices(comms, k=3):
                    self.call(comm, can_pickle=late == "atexit")
                self.emit_all(self.world, f"note('{self.label()} {late}')")
            keep = "atexit.register(late)" if late == "atexit" else "globals()['kept'] = Finalizer(late)"
            self.emit_all(self.world, keep)
        # After one of hpcdist's own calls, an uncaught exception is documented to abort the job at once.
        is_aborted = self.is_own and how == "raise KeyError"
        self.emit_all(self.world, *["world.Barrier()"] * is_aborted)
        self.emit_all(self.world, "sys.exit(1)" if is_aborted and late != "nothing" else how)
        return f"{how}, then {late}"
