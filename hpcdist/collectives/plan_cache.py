"""Bound plans for the blocking calls that cannot run unbound programs: on device arrays, and zero-copy all-reduces.

Such a plan contains addresses, which the other ranks of a node may have mapped too, so it keeps its arrays alive until
it is evicted. A call with a new count makes all ranks exchange their arguments.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from hpcdist.collectives.arguments import PlannedCall
from hpcdist.collectives.decide import decide
from hpcdist.collectives.facts import gather, places_of
from hpcdist.collectives.plan import Collective, Plan
from hpcdist.collectives.programs import identity_of
from hpcdist.collectives.signature import problem_of
from hpcdist.device import accelerator_of
from hpcdist.device.paths import HOST
from hpcdist.transport.mpi import MpiTransport

CACHED_PLANS = 64  # per communicator
DIFFERENT = "at different places"  # cache key if the locations differ between ranks, which only an exchange reveals
INTERRUPTED = "an earlier call with these arguments was interrupted, so the ranks are out of sync; end the job"


class PlanCache:
    """The cached plans of one communicator.

    Attributes:
        collectives: The cached set-ups, by (signature, location of the arrays). All ranks have the same signatures.
    """

    def __init__(self, transport: MpiTransport, same_call: Callable[..., bool]) -> None:
        """`same_call` is the communicator's check that all ranks make the same call; see `UnboundExecutor`."""
        self.collectives: dict[tuple, Collective] = {}
        self._transport, self._same_call = transport, same_call
        self._calls = 0
        transport.on_free.append(self.collectives.clear)

    @staticmethod
    def key_of(call: PlannedCall) -> tuple:
        """Return a call's signature, and whether and where other ranks can access its arrays directly."""
        signature, buffer, out = call
        places: Any = places_of(signature.call, signature.algorithm, buffer, out)
        if device := accelerator_of(buffer):
            places = tuple(device.unshareable(each) for each in (buffer, out) if accelerator_of(each))
        return signature, places

    def attempt(self, call: PlannedCall) -> bool:
        """Run `call` if all ranks have cached its set-up, even for other arrays. Return whether it ran. Collective."""
        known, plan = self.collectives.get(self.key_of(call)), None
        if known and not known.spoiled:
            with suppress(Exception):  # `run` tries again, and reports the error on all ranks
                plan = known.plan_for(call.buffer, call.out)
        if plan is None:
            return self._same_call()
        if same := self._same_call(plan.collective.identity):
            self._execute(plan)
        return same

    def run(self, call: PlannedCall) -> None:
        """Exchange and validate the arguments of all ranks, and run a cached or new plan for them. Collective."""
        signature, buffer, out = call
        key, otherwise = self.key_of(call), (signature, DIFFERENT)
        spoiled = any(self.collectives[each].spoiled for each in (key, otherwise) if each in self.collectives)
        problem = problem_of(signature, self._transport, buffer, out) or (INTERRUPTED if spoiled else None)
        facts, table, alike = gather(self._transport, signature, problem, buffer, out, None, {})
        key = key if alike else otherwise
        if key in self.collectives:
            self._execute(self.collectives[key].bind_cached(buffer, out))
            return
        if len(self.collectives) == CACHED_PLANS:
            oldest = min(self.collectives, key=lambda each: self.collectives[each].last_call)  # the same on all ranks
            self.collectives.pop(oldest).free()
        facts = replace(facts, not_bounced=facts.not_bounced or "the arrays were to be reduced without copies")
        made = Collective(self._transport, decide(facts, table), identity_of(key))
        plan = made.bind_together(buffer, out)
        made.plans[plan.key], self.collectives[key] = plan, made
        self._execute(plan)

    def _execute(self, plan: Plan) -> None:
        self._calls += 1
        plan.collective.last_call = plan.last_call = self._calls
        try:
            plan()
        except BaseException:
            plan.collective.spoiled = True
            raise

    def forget_shared(self) -> None:
        """Free the cached plans of host arrays, which keep memory from `hpcdist.empty` alive. Collective."""
        for key in [key for key in self.collectives if key[0].memory == HOST]:
            self.collectives.pop(key).free()
