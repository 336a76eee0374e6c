"""The decisions that the protocol's core leaves to extensions.

Each class says what a small run among trusted machines does. An extension puts a subclass into `StepContext` or
`StepSetup`, and keeps its state there. The core calls the methods without knowing which class answers.

`absence_policy.py`, `custody_policy.py` and `placement_policy.py` have further ones. A method whose docstring states an
occurrence ("A message has come") is a notification, which does nothing by default. *Founders* are the members on which
the run relies (`founders.py`), and a *witness* is a member that reports a fault of another.

These extensions give the other answers:

- An *open run* (`open_run/`) admits strangers as contributors. It replaces `TrustPolicy`, and through it `LinkPolicy`
  and `ValidationPolicy`.
- A *club* (`club/`) is governed by a shared log instead of an owner. It replaces `ChangePolicy`.
- A *large mesh* (`large_mesh/`) has too many members to link each pair. It replaces `MeshPolicy`.
- Spot checks (`checks/`) replace `CheckFindings`, and direct links (`direct/`) replace `TensorPaths`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from actors.steps.consensus.change_order import ChangeOrder
from actors.steps.consensus.commit_record import CommitRecord, Traffic
from actors.steps.consensus.committed_view import Route
from actors.steps.consensus.decision import Decision, MemberReport
from actors.steps.consensus.evidence import Evidence
from actors.steps.consensus.leader_messages import ReadyToCommit, StartAveraging
from actors.steps.consensus.pardon import Pardon
from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.shared.effects import Effect, Send
from actors.steps.shared.faults import Fault
from actors.steps.shared.reachability import Unreachable
from actors.steps.shared.route_choice import RouteChoice
from actors.steps.shared.shard_jobs import Payload


class ValidationPolicy:
    """Decides when the loss of a validation microbatch counts. By default, the first result does."""

    def add(self, index: int, route: PlannedRoute, loss: float) -> float | None:
        """Take a result. Return the loss that counts; None if the microbatch needs another route."""
        return loss

    def missed(self, route: PlannedRoute) -> None:
        """A microbatch has not come back in time."""

    def wanted(self, index: int) -> Route:
        """Return the replica of each stage that should compute a microbatch next; nothing if any may."""
        return ()


class LinkPolicy:
    """Decides which reports of broken links the leader of one slot believes. By default it believes all."""

    def __init__(self) -> None:
        self.giving_way: dict[str, str] = {}
        """Member that sits the round out because only it reports a broken link -> the member at the other end."""

    def reported(self, peer: str, unreachable: Collection[str]) -> None:
        """A member's report has arrived."""

    def awaits(self, peer: str) -> bool:
        """Whether a member was asked for its report."""
        return False

    def causes_of(self, peer: str) -> list[str]:
        """Return the members that have caused a member's newest report."""
        return [peer]

    def take_questions(self) -> list[str]:
        """Return the members whose reports the leader has to ask for now."""
        return []

    def judge(
        self, stages: Sequence[Collection[str]], unreachable: Unreachable, corpus: Collection[str], *, strict: bool
    ) -> Unreachable:
        """Set `giving_way`, and return the reports that count. See `disconnected` for the arguments."""
        return unreachable


@dataclass(frozen=True, kw_only=True)
class RecoveryRules:
    """How a stage's state is passed on, saved and waited for. The defaults suit replicas that are equals and stay."""

    fetches_newest_state: bool = False
    """Whether all joiners ask for the state of the same, newest commit, so that they can help each other with it."""
    avoids_slow_transfers: bool = False
    """Whether a fetcher gives up a whole state for an average that suffices, and asks again for a late chunk."""
    relies_on_snapshots: bool = False
    """Whether snapshots are so frequent that a rollback prefers them, and that one with wrong parameters must go."""
    waits_for_sites: bool = True
    """Whether a lost stage is awaited for as long as the site that has served it; see `Site.is_awaited`."""
    waits_for_slow_writers: bool = False
    """Whether a checkpoint gets more time for as long as its parts keep arriving."""
    has_deep_pipeline: bool = False
    """Whether stages have so many replicas that the microbatches in flight limit what each one adds."""


class TrustPolicy:
    """Decides how far members are believed and waited for: entirely by default. `open_run/` overrides it."""

    takes_word = True
    """Whether a member's word needs neither a signature nor a second witness."""
    custodian = "participant"
    """What messages call a member that the run relies on to have its stage's state."""
    waits_for_silent_leader = True
    """Whether a new leader still awaits the report of the one that it has replaced, whose work the round may need."""
    averages_outlast_orders = False
    """Whether a member's report that it is ready can still lead to a commit after a later order."""
    weighs_site_links = False
    """Whether the link that a site's members share is measured, and considered when one of them changes its stage."""

    # Whom the run relies on

    def founders_among(self, peers: Iterable[str]) -> list[str]:
        """Return those on whom the run relies, in the same order; see `founders.py`."""
        return list(peers)

    def preferred_workers(self, workers: Iterable[str]) -> list[str]:
        """Return the workers that should stay in a round if broken links force some out of it."""
        return []

    def may_change_stage(self, peer: str) -> bool:
        """Whether a member's stage can do without it, provided that other replicas remain."""
        return True

    def honours_admission(self, timeline: int) -> bool:
        """Whether a ticket counts that an admission server has issued for the start with this first timeline."""
        return False

    def stages_missing(self, missing: Sequence[int]) -> None:
        """The leader finds that no reachable member serves these stages."""

    def may_use_store(self, peer: str) -> bool:
        """Whether a participant is given access to the run's checkpoints."""
        return True

    def may_restore_stage(self, peer: str) -> bool:
        """Whether a stage may go on from a participant's state that no other replica can attest."""
        return True

    def is_overdue_source(self, peer: str, stage: int) -> bool:
        """Whether the run has stopped waiting for a member to pass on a state that only it claims to have."""
        return False

    # What members say about the run

    def has_say(self, peer: str) -> bool:
        """Whether a participant's word counts about checkpoints and settings, and on whether anybody has to end."""
        return True

    def vouches_for_decisions(self, peer: str) -> bool:
        """Whether a participant's word counts for a decision whose signatures cannot be checked here."""
        return True

    def may_lie(self, peer: str) -> bool:
        """Whether a member's reports may be made up, so that they must neither hold up a round nor steer it."""
        return False

    def hidden_role(self, proposal: Decision, peer: str) -> str:
        """Return why a voter refuses a proposal that trusts a newcomer more than its certificate does, if it does."""
        return ""

    # What a member's own failures mean

    def shows_divergence(self, peer: str) -> bool:
        """Whether a member's values that are not finite may be due to the run's weights or samples, and so end it."""
        return True

    def is_blamed_for_exceptions(self, peer: str) -> bool:
        """Whether an exception in a pass counts against a member. All run the same code, so its GPU is not at fault."""
        return False

    def is_suspended_briefly(self, peer: str) -> bool:
        """Whether a member gets a founder's short suspensions, because the run has nobody to take its place."""
        return True

    # What members say about each other

    def counts_against(self, witness: str, subject: str) -> bool:
        """Whether the run heeds what `witness` reports about `subject`."""
        return True

    def needs_second_witness(self, witness: str) -> bool:
        """Whether a member's accusation counts only once another one has made it, too."""
        return False

    def outranks(self, witness: str, accused: str) -> bool:
        """Whether one accusation suffices to enter a fault. Between equals, the accuser's own GPU may be the cause."""
        return False

    def is_heard(self, peer: str) -> bool:
        """Whether a member's word is considered at all."""
        return True

    def is_corroborated(self, witnesses: Collection[str]) -> bool:
        """Whether the word of these witnesses, of which there is at least one, suffices to route around a member."""
        return True

    def hear(self, witness: str, subject: str, fault: Fault, *, has_cost: bool = True) -> bool:
        """Take a statement that `subject` has had a fault, and return whether it counts.

        `has_cost` says whether the run loses time or work even if the statement does not count.
        """
        return True

    def enter_fault(self, peer: str, fault: Fault, detail: str = "") -> None:
        """A member has cost the run time or work. `detail` is a clause such as "it has broken off an average"."""

    def link_policy(self) -> LinkPolicy:
        """Return what judges the reports of broken links in one slot."""
        return LinkPolicy()

    # What members say about their speed

    def believed_speeds(self, claims: Mapping[str, float]) -> dict[str, float]:
        """Return the tokens/s on which plans may count, from those that members report."""
        return dict(claims)

    def speed_told(self, peer: str, tokens_per_s: float) -> None:
        """A member has reported another speed within a round."""

    def microbatch_returned(self, replicas: Route, released_at: float) -> None:
        """A training microbatch has come back on this route."""

    # What members say about their results

    @property
    def wants_own_losses(self) -> bool:
        """Whether the last stage tells the leader its losses, because the members on the way could change them."""
        return False

    def loss_sums(self, order: StartAveraging, counted: Mapping[int, float]) -> tuple[float, ...]:
        """Return `ReadyToCommit.loss_sums`. `counted` has the loss of each of this replica's microbatches."""
        return ()

    def validation_policy(self, origins: Sequence[str], stages: Sequence[Sequence[str]]) -> ValidationPolicy:
        """Return what judges a validation whose tokens `origins` can read, and that these workers can compute."""
        return ValidationPolicy()

    def announced_losses(self, reports: Mapping[str, MemberReport], step: int) -> tuple[float, ...]:
        """Return the validation losses of a step that an earlier leader has announced, by the members' reports."""
        announced = (report.routes.validated for report in reports.values() if report.commit == step)
        return tuple(next(filter(None, announced), ()))

    def believed_plans(self, reports: Mapping[str, MemberReport]) -> Mapping[str, MemberReport]:
        """Return the reports from which a new leader may continue the plan of an earlier one."""
        return reports

    def believed_report(self, peer: str, report: ReadyToCommit) -> ReadyToCommit:
        """Return a member's report that it is ready, as the leader takes it on arrival."""
        return report

    # What a commit records

    def recorded_losses(
        self, order: StartAveraging, reports: Mapping[str, ReadyToCommit], told: Sequence[float]
    ) -> Sequence[float]:
        """Return the losses for a commit's record, from those that the origins have `told`."""
        return told

    def recorded_reports(self, order: StartAveraging, reports: Mapping[str, ReadyToCommit]) -> dict[str, ReadyToCommit]:
        """Return the reports whose figures a commit's record gets."""
        return dict(reports)

    def with_faults(self, record: CommitRecord) -> CommitRecord:
        """Return a commit's record with the faults that later leaders should know."""
        return record


class ChangePolicy:
    """Who may change the settings of a run that trains: its owner, by a signature. A club overrides it."""

    refusal = "the run's owner has not signed its settings"
    """Why a voter refuses a proposal whose change is not authorized."""
    proves_itself = True
    """Whether every voter can verify an order from the order alone. Otherwise a proposal would stall the run, so the
    leader waits until a quorum has passed the order on."""

    def is_authorized(self, order: ChangeOrder, *, is_signed: Callable[[], bool]) -> bool:
        """Whether an order may take effect. `is_signed` verifies that the run's owner has signed it."""
        return is_signed()

    def commit_to_return_to(self, order: ChangeOrder) -> int | None:
        """Return the checkpoint to which an order sends the run back; None if it only changes settings."""
        return None


class CheckFindings:
    """What checks of work have found, and no decision has settled yet. It is empty unless `checks/` overrides it."""

    @property
    def evidence(self) -> Mapping[str, Evidence]:
        """Participant -> the proof that its work is wrong."""
        return {}

    @property
    def disputes(self) -> Mapping[str, tuple[int, tuple[str, ...]]]:
        """Member -> a step in which other replicas have disagreed with it, and those replicas."""
        return {}

    @property
    def pardon(self) -> Pardon | None:
        """The owner's pardon of a convicted member."""
        return None


class TensorPaths:
    """Decides how tensors travel. By default they go with their messages; `direct/` overrides that."""

    def __init__(self) -> None:
        self.released: list[tuple[str, object, Payload]] = []
        """Messages that were held back, and arrive now: sender, message and tensors."""

    @property
    def is_one_cluster(self) -> bool:
        """Whether all participants are one owner's, so that checks have to find faults but no lies."""
        return False

    def reader(self, peer: str, step: int) -> str:
        """Return `Job.reader` for a result that goes to a peer."""
        return ""

    def holds_back(self, peer: str, message: object, payload: Payload) -> bool:
        """Whether a message has to wait until its tensor is here."""
        return False

    def with_direct_bytes(self, traffic: Traffic) -> Traffic:
        """Return the transport's traffic, and what has taken another way since the last call."""
        return traffic


class ReduceTree(Protocol):
    """The tree along which each chunk of an all-reduce reaches its owner. Replicas are named by their places."""

    @property
    def sides(self) -> tuple[int, ...]:
        """For each level, the number of replicas whose values are added together."""

    @property
    def rows(self) -> int:
        """The number of sums on the first level."""

    def owner(self, chunk: int) -> int:
        """Return who makes the final sum of a chunk."""

    def parent(self, place: int, chunk: int) -> tuple[int, int] | None:
        """Return the level on which a replica passes a chunk on, and to whom; None for the owner."""

    def children(self, place: int, chunk: int) -> dict[int, int]:
        """Return the replicas that pass a chunk on to the one at `place`, each with the level on which it does so."""


@dataclass(frozen=True, kw_only=True)
class MeshRules:
    """What a participant spends on each member. The defaults act at once and tell everybody, which suits a few members.

    Times are in heartbeats.
    """

    broadcast_gap: float = 0.0
    """For this long after the leader has sent anything to all members, its heartbeats go only to the voters."""
    report_delay: float = 0.0
    """How long an origin may hold back that microbatches are done, so that one message tells of several."""
    change_window: float = 0.0
    """The leader gathers changes for this long, and then plans once for all of them."""
    max_collectors: int | None = None
    """How many writers of a stage hear of a checkpoint's parts, and may complete it. None: all of them."""
    repeats_messages: bool = False
    """Whether the mesh repeats a control message until it arrives, so that its sender need not."""
    tells_all_of_stores: bool = True
    """Whether each member hears who has a checkpoint store. Otherwise only the voters can rely on that."""
    spreads_disputes: bool = True
    """Whether each member hears of a disputed pass. Otherwise only the voters do, who decide on it."""
    keeps_replaced_state: bool = False
    """Whether a provider goes on serving a state after it has exported a newer one."""
    records_all_profiles: bool = True
    """Whether a commit's record has every member's profile, from which the leader learns their uplinks."""
    verifies_receipts: bool = True
    """Whether the leader verifies the receipts for a commit. `tessera verify` checks all of them in any case."""
    carries_reports: bool = False
    """Whether a leader keeps the members' reports through its own change of view, instead of asking all again."""
    cuts_orders: bool = False
    """Whether each member gets only its part of an order, also if all members vote."""
    outlasts_losses: bool = False
    """Whether a round of local steps should go on around a lost member."""


_FULL_MESH = MeshRules()


class MeshPolicy:
    """Decides which links members use. By default each two are linked; `large_mesh/` overrides that for large runs."""

    def __init__(self) -> None:
        self.intercept: Callable[[Send], Iterable[Effect]] = lambda send: (send,)
        """For fault injection: returns what takes the place of a message that `wrap` is about to hide."""

    @property
    def rules(self) -> MeshRules:
        """The rules for the present view."""
        return _FULL_MESH

    def member_addresses(self, reachable: Iterable[str]) -> Iterable[str]:
        """Return the addresses of a message for all members, given those that can be reached."""
        return reachable

    def decision_addresses(self, before: frozenset[str], after: frozenset[str], others: set[str]) -> list[str]:
        """Return the addresses of a decision, given the members before and after it, and the peers in reach."""
        return sorted((before | after) & others)

    def abort_addresses(self, known: list[str]) -> list[str]:
        """Return the addresses of the message that ends the run, given all who should hear of it."""
        return known

    def state_providers(self, able: list[str], needed: Sequence[str], turn: int) -> list[str]:
        """Return the replicas that a joiner asks for its stage's state. They include the `needed` ones."""
        return able

    def weight_providers(self, unanswered: list[str], offers: int, turn: int) -> list[str]:
        """Return the replicas that a joiner asks for frozen weights, if it already has this many useful offers."""
        return unanswered

    def is_linked(self, peer: str) -> bool:
        """Whether a message to a peer needs no link of its own that would otherwise not be made."""
        return True

    def link_formed(self, peer: str) -> None:
        """A link that is made on demand has formed."""

    def received(self, peer: str, message: object) -> None:
        """A message has come over the link to a peer."""

    def wrap(self, effects: list[Effect]) -> list[Effect]:
        """Return the effects of an event as they are carried out."""
        return effects

    def next_unwrapped(self) -> tuple[str, object] | None:
        """Return the next message that another member has passed on, with its author; None if there is none."""
        return None

    @property
    def route_choice(self) -> Callable[..., RouteChoice]:
        """Makes what chooses the routes of one plan, from the arguments of `RouteChoice`."""
        return RouteChoice

    def tree_weights(self, rates: Sequence[float]) -> tuple[int, ...] | None:
        """Return the weights of replicas with these uplinks if they average through a tree; None if they do not."""
        return None

    def seated(self, group: Sequence[str], weights: tuple[int, ...]) -> tuple[tuple[str, ...], ReduceTree | None]:
        """Return the replicas of an average in the order of their places, and their tree if they need one."""
        return tuple(group), None
