"""What the participant of a club's member does beyond training: members come and go, and trustees decide."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from actors.club.agreed_file import Agreed, requested_commits
from actors.club.decision_archive import DecisionArchive
from actors.club.traits import MEMBERS_RETURN
from actors.interface.spec import ParticipantSpec
from actors.interface.status import AwaitedStatus, MeshStatus
from actors.participant.checkpoints import RunCheckpoints
from actors.participant.extension import FoundersWait, ParticipantExtension, ParticipantParts
from actors.participant.storage.state_dir import NOTICE, removed_machines
from actors.steps.club.absent_labs import AwaitedLabs, lab_names
from actors.steps.consensus.change_order import ChangeOrder
from actors.steps.consensus.membership_messages import ChangeSettings
from actors.steps.protocol import StepProtocol
from actors.steps.shared import events
from actors.steps.shared.policies import ChangePolicy
from actors.steps.shared.setup import StepSetup
from actors.steps.shared.steering_rules import is_valid, owners_changes
from actors.steps.shared.step_state import StepContext
from checkpoint.format.names import CheckpointId
from sharding.plan.steering import GO_BACK, Change

FOUNDERS_S = 30.0
"""A founder looks for the others for this long, and then takes view 0 from the host's list.

Its folder may be a backup from before the run, which has long gone on without some founders. If the run has yet to
begin, nothing is risked: the first decision needs an answer from every founder."""
CALL_HOST_S = 3.0
REMOVALS_POLL_S = 2.0


class ClubMember(ParticipantExtension):
    """Exists only in a hosted run. See the base class for when each method is called."""

    waits_alone = True

    def __init__(self, parts: ParticipantParts) -> None:
        self._parts = parts
        self._folder = Path(parts.spec.folder).parent if parts.spec.folder else None
        """The member's folder, in which its command leaves files for the participant."""
        self._agreed: AgreedChanges | None = None
        self._protocol: StepProtocol | None = None

    def start(self, bootstrap: tuple[str, ...]) -> None:
        """Follow removals, archive the decisions, and stay in touch with the host."""
        parts = self._parts
        if self._folder is not None and (self._folder / NOTICE).exists():
            parts.spawn(self._keep_out_removed(self._folder))
        if (archive := DecisionArchive.of(parts.spec, parts.log.add)) is not None:
            parts.log.archive = archive
            parts.spawn(archive.run())
        if parts.crypto.ticket(parts.crypto.credential):
            parts.spawn(self._call_host(tuple(f"tcp:{address}" for address in bootstrap)))

    async def _keep_out_removed(self, folder: Path) -> None:
        """Expel whom the log in the member's folder has removed. It needs no host."""
        known: list[str] = []
        while True:
            if (removed := removed_machines(folder)) != known:
                known = removed
                self._parts.gossip.expel(removed)
                self._parts.tell(events.MachinesExpelled(frozenset(removed)))
            await asyncio.sleep(REMOVALS_POLL_S)

    async def _call_host(self, addresses: tuple[str, ...]) -> None:
        """Keep calling while the host is off. Gossip tries ever more rarely, and the host cannot call its guests."""
        gossip = self._parts.gossip
        while self._parts.log.ended_at is None:
            await asyncio.sleep(CALL_HOST_S)
            if all(gossip.core.records[peer].ticket for peer in gossip.core.live):
                gossip.join(addresses)

    def founders_wait(self, wait: FoundersWait) -> FoundersWait:
        """A club never gives up on its founders; see `FOUNDERS_S`."""
        return FoundersWait(FOUNDERS_S if self._parts.spec.listed_founders else None, needs_all=False)

    def amend(self, setup: StepSetup) -> StepSetup:
        """Members come and go, and the voters accept the changes of settings that the trustees have agreed on."""
        spec = self._parts.spec
        if self._folder is not None and spec.trains:
            self._agreed = AgreedChanges(self._folder, spec.checkpoint.first_timeline)
        return replace(
            setup,
            hosted=True,
            host_may_stop=True,
            awaits_disks=spec.mesh.labs,
            changes=self._agreed or TrusteesChange(),
        )

    def begin(self, spec: ParticipantSpec, context: StepContext, checkpoints: RunCheckpoints) -> None:
        """Propose those changes, and keep the checkpoints to which one of them may send the run back."""
        self._protocol = checkpoints.protocol
        if (agreed := self._agreed) is None:
            return
        if checkpoints.keeping is not None and not spec.checkpoint.is_on_nodes:
            checkpoints.keeping.wanted_commits = agreed.wanted_commits
            checkpoints.keeping.is_abandoned = agreed.is_abandoned
        self._parts.spawn(agreed.follow(context, self._propose))

    def left_before_begin(self, reason: str) -> None:
        """A member may switch off while the club still gathers, and is expected back."""
        self._parts.log.left(reason)

    def describe(self, status: MeshStatus) -> MeshStatus:
        """Say that it is normal for members to be away, and spare them the protocol's terms."""
        return replace(status, awaited=self._awaited(), traits=(*status.traits, MEMBERS_RETURN), shows_details=False)

    def _awaited(self) -> AwaitedStatus | None:
        """Return the labs for which the leader of a paused run waits."""
        if self._protocol is None or (message := self._protocol.part(AwaitedLabs).newest) is None:
            return None
        context = self._protocol.context
        disks = {stage: lab_names(context, peers) for stage, peers in message.disks.items()}
        return AwaitedStatus(disks, lab_names(context, message.for_checkpoint))

    def _propose(self, order: ChangeOrder) -> None:
        self._parts.tell(events.Received(self._parts.transport.peer_id, ChangeSettings(order)))


# Brings the changes of settings that a club's trustees have agreed on to the step protocol.

LOOK_S = 2.0


class TrusteesChange(ChangePolicy):
    """In a club, a change needs the trustees' agreement and not the owner's signature. This knows of none."""

    refusal = "this member has not heard that the trustees agree to its settings"
    proves_itself = False

    def is_authorized(self, order: ChangeOrder, *, is_signed: Callable[[], bool]) -> bool:
        return False

    def commit_to_return_to(self, order: ChangeOrder) -> int | None:
        commit = Change(0, order.settings).values.get(GO_BACK)
        return commit if isinstance(commit, int) else None


class AgreedChanges(TrusteesChange):
    """Follows the file that the member's command writes.

    Args:
        folder: the member's, in which the participant has its own.
        run: the first timeline of the participant's run.
    """

    def __init__(self, folder: Path, run: int) -> None:
        self._folder = folder
        self._run = run
        self._requested = requested_commits(folder)
        self._agreed = Agreed.read(folder, run)

    def is_authorized(self, order: ChangeOrder, *, is_signed: Callable[[], bool]) -> bool:
        """Whether the log had this order at the last look."""
        return order == self._agreed.order(order.number)

    def wanted_commits(self, context: StepContext) -> set[int]:
        """Return the commits to which the run may be sent back. Their checkpoints have to outlast the vote."""
        due = map(self._agreed.order, range(owners_changes(context.decision), len(self._agreed.changes)))
        agreed = (self.commit_to_return_to(order) for order in due if order is not None)
        return self._requested | {commit for commit in agreed if commit is not None}

    def is_abandoned(self, id: CheckpointId) -> bool:
        """Whether the training has returned to a commit before this checkpoint, before the present run."""
        return any(id.timeline < timeline and commit < id.commit for timeline, commit in self._agreed.branches)

    async def follow(self, context: StepContext, give: Callable[[ChangeOrder], None]) -> None:
        """Give the next order again and again until it is decided, since a voter that restarts forgets it."""
        while True:
            await asyncio.sleep(LOOK_S)
            self._requested = requested_commits(self._folder)  # first, since a request leaves it once it is agreed
            self._agreed = Agreed.read(self._folder, self._run)
            order = self._agreed.order(owners_changes(context.decision))
            if order is not None and is_valid(context, order):
                give(order)
