"""Bound plans for the blocking calls that need fixed addresses: zero-copy all-reduces, and `device_calls`.

Such a plan contains addresses, which the other ranks of a node may have mapped too, so it keeps its arrays alive until
it is evicted. A new kind of call makes all ranks exchange their arguments, and so does a new count in shared memory.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import replace

from numpy.typing import NDArray

from hpcdist.collectives.agree.arguments import PER_RANK, PlannedCall
from hpcdist.collectives.agree.call_info import places_of
from hpcdist.collectives.agree.signature import problem_of_options, problem_of_sharing
from hpcdist.collectives.choose.decide import decide_together
from hpcdist.collectives.choose.decision import Decision
from hpcdist.collectives.plan.capabilities import gather
from hpcdist.collectives.plan.plan import Collective, Plan
from hpcdist.collectives.run.host.programs import identity_of
from hpcdist.collectives.run.lifecycle import Loan
from hpcdist.collectives.run.plan_executor import Scratch
from hpcdist.transport.mpi import MpiTransport

CACHED_PLANS = 64  # per communicator
DIFFERENT = "at different places"  # cache key if the locations differ between ranks, which only an exchange reveals
INTERRUPTED = "an earlier call with these arguments was interrupted, so the ranks are out of sync; end the job"


class PlanCache:
    """The cached plans of one communicator.

    Attributes:
        collectives: The cached set-ups, by (signature, location of the arrays). All ranks have the same signatures.
        scratch: Allocates the scratch memory of new plans, or None if each allocates its own.
        rest: Is called after each failed poll of a plan, as in `Executor.wait_with`, or is None.
        running: The plan that `execute` is running, or None.
    """

    def __init__(self, transport: MpiTransport, same_call: Callable[..., bool]) -> None:
        """`same_call` is the communicator's check that all ranks make the same call; see `BlockingCalls`."""
        self.collectives: dict[tuple, Collective] = {}
        self._transport = transport
        self._same_call = same_call
        self._calls = 0
        self.scratch: Scratch | None = None
        self.rest: Callable[[Hashable], object] | None = None
        self.running: Plan | None = None
        transport.on_free.append(self.collectives.clear)

    @staticmethod
    def key_of(call: PlannedCall) -> tuple:
        """Return a call's signature, and whether and where other ranks can access its arrays directly."""
        signature, buffer, out, _ = call
        return signature, places_of(signature.call, signature.algorithm, buffer, out)

    def attempt(self, call: PlannedCall) -> bool:
        """Run `call` if all ranks have cached its set-up, even for other arrays. Return whether it ran. Collective."""
        collective = self.collectives.get(self.key_of(call))
        plan = None
        if collective and not collective.interrupted:
            with suppress(Exception):  # `run` tries again, and reports the error on all ranks
                plan = collective.plan_for(call.buffer, call.out)
        if plan is None:
            return self._same_call()  # the other ranks may have a plan, and must learn that this one has none
        is_same_call = self._same_call(plan.collective.identity)
        if is_same_call:
            self.execute(plan)
        return is_same_call

    def run(self, call: PlannedCall) -> None:
        """Exchange and validate the arguments of all ranks, and run a cached or new plan for them. Collective."""
        signature, buffer, out, starts = call
        key = self.key_of(call)
        key_if_different = (signature, DIFFERENT)
        is_interrupted = self.is_interrupted(key) or self.is_interrupted(key_if_different)
        problem = problem_of_sharing(signature) or problem_of_options(signature, self._transport)
        if not problem and is_interrupted:
            problem = INTERRUPTED
        info, table, has_same_places = gather(self._transport, signature, problem, buffer, out, None)
        if not has_same_places:
            key = key_if_different
        if key in self.collectives:
            self.execute(self.collectives[key].bind_cached(buffer, out))
            return
        if not info.not_bounced:
            info = replace(info, not_bounced="the arrays were to be reduced without copies")
        decision = decide_together(self._transport, info, table)
        collective = self.collective_for(key, decision, starts)
        self.keep(key, collective.bind_together(buffer, out))

    def is_interrupted(self, key: tuple) -> bool:
        """Return whether a set-up is cached for `key`, and one of its runs was interrupted."""
        collective = self.collectives.get(key)
        return collective is not None and collective.interrupted

    def collective_for(self, key: tuple, decision: Decision, starts: tuple[NDArray, NDArray] | None) -> Collective:
        """Return a new set-up for the cache key `key`, and evict another if the cache is full. Collective."""
        if len(self.collectives) == CACHED_PLANS:
            # All ranks have made the same calls, so they evict the same set-up.
            oldest = min(self.collectives, key=lambda cached: self.collectives[cached].last_call)
            self.collectives.pop(oldest).free(self.all_true)
        return Collective(self._transport, decision, identity_of(key), starts, self.scratch)

    def keep(self, key: tuple, plan: Plan, loan: Loan | None = None) -> None:
        """Cache the first plan of a result of `collective_for`, and run it. Collective."""
        plan.collective.plans[plan.key] = plan
        self.collectives[key] = plan.collective
        self.execute(plan, loan)
        signature, _ = key
        if signature.counts == PER_RANK:  # the key does not identify such counts
            self.collectives.pop(key).free(self.all_true)

    def all_true(self, is_true: bool) -> bool:
        """Return whether all ranks pass True. Collective."""
        return self._same_call(int(is_true)) and is_true

    def execute(self, plan: Plan, loan: Loan | None = None) -> None:
        """Run a cached plan, after all ranks have agreed on that. If it fails, it keeps the arrays of `loan` alive."""
        plan.bound.loan = loan
        self._calls += 1
        plan.collective.last_call = plan.last_call = self._calls
        self.running = plan
        try:
            if self.rest:
                plan.bound.run_polling(self.rest)
            else:
                plan()
        except BaseException:
            plan.collective.interrupted = True
            raise
        finally:
            self.running = None
        plan.bound.loan = None

    def clear(self) -> None:
        """Free all plans, and with them their references to arrays. Collective."""
        for key in list(self.collectives):
            self.collectives.pop(key).free()
