"""The real door in front of a world in virtual time. It reads the status that the world's leader would give."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from actors.interface.status import ContributorStatus, MeshStatus, ParticipantStatus, RunPhase, VoteStatus
from actors.steps.open_run.flowing.useful_uplink import MBIT
from orchestrator.config.run_config import RunConfig
from orchestrator.open_run.admission.door import Admitted, Applicant, Door
from orchestrator.open_run.admission.seating import Seating
from orchestrator.planning.machines.known_cards import GEFORCE_SHARE
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.testing.home import Condition
from tests.worlds.steps.open_world import Member, OpenStepWorld

DOOR_S = 10.0
"""The door looks at the run this often, and is asked this often."""


class WorldDoor:
    """Admits homes, and sends them away.

    Args:
        world: whose run it serves.
        config: of that run.
        admit: starts a machine, with the stage that it asks for and the name in its ticket.
    """

    def __init__(
        self, world: OpenStepWorld, config: RunConfig, admit: Callable[[PlannedParticipant, int, str], Member]
    ) -> None:
        self._world = world
        self._public = config.public
        self._admit = admit
        self._door = Door(-1e3, "door", 0, "start")
        self._seating = Seating(config)
        self._applicants = 0
        self._seated: list[tuple[Member, Applicant]] = []
        self.waiting: dict[Applicant, PlannedParticipant] = {}
        world.kernel.after(0.0, self._open)

    def come(self, homes: Sequence[PlannedParticipant]) -> None:
        """Let these machines queue, each with a new key, unless they miss the run's minimums."""
        for home in homes:
            applicant = self._applicant(home)
            slower_mbps = min(applicant.up_mbps, applicant.down_mbps or applicant.up_mbps)
            if applicant.tflops >= self._public.min_tflops and slower_mbps >= self._public.min_up_mbps:
                self.waiting[applicant] = home

    def let_in(self, home: PlannedParticipant, stage: int) -> None:
        """Give a machine its ticket at once, before anybody queues. The door knows it like any other from then on."""
        now = self._world.now
        applicant = self._applicant(home)
        self._door.look(now, 1, {node.name for node, _ in self._seated})
        answer = self._door.ask(now, applicant)
        assert isinstance(answer, Admitted), answer
        self._seated.append((self._admit(home, stage, answer.name), applicant))

    def _applicant(self, home: PlannedParticipant) -> Applicant:
        self._applicants += 1
        key = f"home{self._applicants}"
        rates = [home.connection.up / MBIT, home.connection.down / MBIT]
        return Applicant(key, key, key, key, home.flops / GEFORCE_SHARE / 1e12, *rates)

    def _open(self) -> None:
        world = self._world
        world.kernel.after(DOOR_S, self._open)
        for applicant in list(self.waiting):
            if isinstance(answer := self._door.ask(world.now, applicant), Admitted):
                self._seated.append((self._admit(self.waiting.pop(applicant), -1, answer.name), applicant))
        self._seating.review(self._door, world.now, self._status())
        for node, applicant in self._seated:
            is_here = node.condition is Condition.UP and not node.core.context.process.leaving
            if is_here and self._door.dismissal_of(applicant):
                world.fault("leave", node)

    def _status(self) -> MeshStatus:
        """Return what a door reads of the leader's status."""
        world = self._world
        leader = world.leader.core
        context = leader.context
        record = world.rounds[-1][1].record if world.rounds else None
        participants = []
        for member in context.view.members:
            speed = record.throughput.get(member.name, 0.0) if record else 0.0
            described = ParticipantStatus(member.name, member.stage, "", 0, 0, False, False, 0, 0, speed, "", True)
            participants.append(replace(described, role=context.placement.role_of(member.peer_id)))
        known = context.peers.reachable | context.view.peers
        here = [node for node in world.contributors if node.peer in known]
        phase = RunPhase.PAUSED if leader.paused else RunPhase.TRAINING
        return replace(
            MeshStatus("", phase, leader.step, 0, leader.commit, "", "", tuple(participants), (), (), {}),
            votes=tuple(VoteStatus(member.name, "", 0, "") for member in participants),
            contributors=tuple(ContributorStatus(node.name, "", node.core.stage) for node in here),
            latest=record,
            has_begun=True,
        )
