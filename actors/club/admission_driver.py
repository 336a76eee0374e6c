"""Follows whom a club admits and removes, and asks for this machine's own admission while it has none."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import dataclass, replace

from actors.club.events import AdmissionAwaited
from actors.interface.spec import ParticipantSpec
from actors.participant.checkpoints import RunCheckpoints
from actors.participant.extension import ParticipantExtension, ParticipantParts
from actors.run_events.base import RunEvent
from actors.steps.consensus.membership_messages import StageRequest
from actors.steps.shared import events
from actors.steps.shared.setup import StepSetup
from actors.steps.shared.stage_assignment import stage_for, strengths
from actors.steps.shared.step_state import StepContext
from checkpoint.format.errors import StoreError
from checkpoint.sealing.admissions import Admissions, Applicant, spans_of, stored_applicants
from checkpoint.sealing.format.charter import machine_code
from checkpoint.storage.store import Store

# The time between two looks into the store. Each request to a bucket costs money.
LOOK_S = 2.0
BUCKET_LOOK_S = 20.0

CHANGE_S = 120.0
"""Another stage has to be the best for this long before it is asked for, since a trustee may be on the phone."""


class TrusteeAdmission(ParticipantExtension):
    """Lets replicas hand out weights only to admitted machines, if the club's trustees admit newcomers."""

    def __init__(self, parts: ParticipantParts) -> None:
        self._parts = parts
        self._admissions = Admissions(parts.spec.checkpoint)

    def amend(self, setup: StepSetup) -> StepSetup:
        """Let the step protocol ask the admissions."""
        if not self._admissions.is_needed:
            return setup
        layers = setup.layers.layers
        return replace(setup, admits=lambda peer, stage: self._admissions.admits(peer, layers([stage])))

    def begin(self, spec: ParticipantSpec, context: StepContext, checkpoints: RunCheckpoints) -> None:
        """Follow the admissions in the store."""
        parts = self._parts
        if self._admissions.is_needed:
            driver = AdmissionDriver(
                spec, self._admissions, context, parts.crypto.credential, parts.tell, parts.log.add
            )
            parts.spawn(driver.run())


@dataclass(eq=False, repr=False)
class AdmissionDriver:
    """Keeps a participant up to date on whom its club's trustees have admitted, and applies for this machine.

    `run` polls the store, and wakes the step protocol when it finds new admissions. While this machine lacks one, it
    posts an application for the stage that the run would give it, and shows the code that a trustee has to compare.

    It decides nothing: replicas ask their own `Admissions` before they hand out weights. A store that cannot be reached
    is tried again at the next look, and raises nothing.
    """

    spec: ParticipantSpec
    admissions: Admissions
    """The admissions that the step protocol asks."""
    context: StepContext
    credential: bytes
    tell: Callable[[events.Event], None]
    report: Callable[[RunEvent], None]
    _asked: int = -1
    """The stage that this machine has asked for last."""
    _asked_at: float = 0.0
    """When it has last wanted that one."""

    async def run(self) -> None:
        """Look until the participant closes."""
        rules = self.spec.checkpoint
        while url := rules.url or rules.resume:
            with contextlib.suppress(StoreError):  # the next look may reach it, and the run reports such failures
                store = await asyncio.to_thread(Store.open, url)
                if await asyncio.to_thread(self.admissions.read, store):
                    self.tell(events.Tick())
                await self._apply(store)
            await asyncio.sleep(LOOK_S if rules.keepers else BUCKET_LOOK_S)

    async def _apply(self, store: Store) -> None:
        me = self.context.me
        stage = self._wanted_stage()
        now = asyncio.get_running_loop().time()
        if stage is None or stage == self._asked:
            self._asked_at = now
            return
        if self._asked >= 0 and now < self._asked_at + CHANGE_S:
            return
        stored = await asyncio.to_thread(stored_applicants, store, self.spec.checkpoint.training)
        number = 1 + max((one.number for one in stored if one.key == me.peer_id), default=0)
        spans = spans_of(self.context.setup.layers.layers([stage]))
        applicant = Applicant(me.name, me.peer_id, self.credential.hex(), stage, spans, number)
        await asyncio.to_thread(applicant.post, store, self.spec.checkpoint.training)
        self._asked = stage
        self._asked_at = now
        self.report(AdmissionAwaited(me.name, stage, machine_code(me.peer_id)))

    def _wanted_stage(self) -> int | None:
        """Return the stage that the run has given this machine, or would give it, unless it is admitted."""
        context = self.context
        me = context.me
        if me.stage >= 0:
            return None if context.setup.admits(me.peer_id, me.stage) else me.stage
        if self.admissions.layers(me.peer_id) or not context.proofs.newest.votes:
            return None
        wanted = StageRequest(0, me.generation, me.name, context.setup.wished_stage, context.process.memory, "", False)
        unlimited = replace(context, setup=replace(context.setup, admits=lambda peer, stage: True))
        groups = (*context.decision.groups, (me.peer_id, context.setup.group))
        decision = replace(context.decision, groups=tuple(sorted(set(groups))))
        return stage_for(unlimited, me.peer_id, wanted, strengths(context), decision)
