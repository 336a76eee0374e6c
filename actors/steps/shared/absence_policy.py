"""The policy for absent members: who keeps a seat, who may leave, and what the run waits for.

The protocol's parts ask `context.absence` whenever a member goes, restarts or wants to join. The defaults here suit a
cluster, whose lost nodes are replaced. A club, whose machines are switched off and come back, overrides them. See
`policies.py` for how an extension does that.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from actors.steps.consensus.committed_view import CommittedView, Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.membership_messages import Abort, RequestDenied
from actors.steps.consensus.messages import Decided


class Requests(Protocol):
    """What participants have asked the leader for; see `AdmissionQueue`."""

    leaving: dict[str, int]

    def forget(self, peer: str) -> None:
        """Drop a peer's requests to join."""


class AbsencePolicy:
    """The default: a member that goes is gone for good, and another takes its place. `club/` overrides it.

    Each docstring states the question. A second sentence gives the reason for the default answer. *Trustees* keep the
    keys of a run's encrypted checkpoints, and a *generation* numbers the saved votes of a participant.
    """

    voter_timeouts = 6.0
    """The time that a voter has to appear in the mesh, in shortest timeouts. With less, machines that restart more
    slowly than the others lose their vote; with more, the run waits longer for those that never return."""
    awaits_lost_stages = False
    """Whether the run waits for the disks of a lost stage's members, which would have its newest commit."""
    keeps_last_replica = True
    """Whether a stage's last replica stays until a successor has its state, which would otherwise be lost."""
    drops_paused_work = False
    """Whether members may leave a paused step in which work is counted. Otherwise they wait for its commit."""
    orders_checkpoints_anew = False
    """Whether a checkpoint's parts may go with their writer's disk, so that the leader has to order them again."""
    reports_unproven_decisions = True
    """Whether the user hears of a decision that no quorum has signed. No honest participant sends one."""
    guests_share_store = False
    """Whether guests write to the founders' store in a run that only serves. They have not been given access."""
    awaits_trustees = False
    """Whether a run waits for trustees that do not answer. Otherwise it fails to start, since they should be on."""
    announces_stored_checkpoints = False
    """Whether a member tells the others of the signed checkpoints in its store. All see the same store anyway."""
    posts_while_catching_up = True
    """Whether a participant without a vote posts decisions for the trustees. It may be the only one with the store."""

    @property
    def insists_on_checkpoints(self) -> bool:
        """Whether a checkpoint that is due is ordered until it exists. A lost writer would hold the run up for ever."""
        return False

    # Who keeps a seat

    def may_unseat(self, members: int) -> bool:
        """Whether a view of this size may drop a member that is gone. A missing vote could only block a quorum."""
        return True

    def may_leave(self, members: int, *, is_replaced: bool) -> bool:
        """Whether a member may leave such a view. `is_replaced`: others serve its stage, and can read the corpus."""
        return is_replaced

    def outlasts_failure(self, view: CommittedView, member: Voter) -> bool:
        """Whether the run goes on after an error that has ended one member. Its stage needs another replica."""
        return view.number > 0 and len(view.replicas(member.stage)) > 1

    def serving_members(self, stages: dict[str, int]) -> dict[str, int]:
        """Return those members, each with its stage, on whose work a stage can count. A lost one is soon removed."""
        return stages

    def expected_members(self, newest: Decision) -> list[Voter]:
        """Return the members whose absence the status shows, oldest entries first."""
        return list(newest.members)

    # Newcomers and restarted processes

    def defers_assignment(self, wished_stage: int, strength: Mapping[int, float], waited_s: float) -> bool:
        """Whether a newcomer has to wait for its stage. `strength` has the tokens/s of each stage."""
        return False

    def grants_wish(self, wished_stage: int, strength: Mapping[int, float]) -> bool:
        """Whether a guest gets the stage that it asks for. By default, guests may not choose."""
        return False

    def is_new_process(self, generation: int, known: int) -> bool:
        """Whether a request with this generation shows a restart. A lower one is a late message of an old process."""
        return generation > known

    def member_reported(self, peer: str, generation: int, requests: Requests) -> None:
        """Called when a member has reported from the generation that has its seat."""

    def peer_lost(self, peer: str, requests: Requests) -> None:
        """Called when a peer cannot be reached. Its requests stay, since the same process may be back in a moment."""

    # Other runs

    def may_be_of_another_run(self, peer: str, message: Decided) -> bool:
        """Whether a decision may be of a run with the same id and keys, so that no agreement of others counts."""
        return False

    def answer_to_other_config(self, own_name: str) -> Abort | RequestDenied:
        """Return the answer to a participant with other settings. It can never join, so it ends."""
        return Abort(f"the run of {own_name} has another config: start with the same config file")
