"""What a participant of an open run remembers beyond the core's state. None of it is stored."""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass, field

from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.shared.faults import Fault
from actors.steps.shared.policies import TrustPolicy
from actors.steps.shared.step_state import StepContext


class OpenRunState(TrustPolicy):
    """The state of `OpenRunTrust`."""

    def __init__(self) -> None:
        self.claims = ClaimMemory()
        """What this participant has measured of contributors as their leader."""
        self.statements = Statements()
        """What members have lately said about each other."""

    @property
    def rounds_flow(self) -> bool:
        """Whether rounds flow under the newest settings."""
        raise NotImplementedError


def state_of(context: StepContext) -> OpenRunState:
    """Return the state of a participant whose run is open."""
    assert isinstance(context.trust, OpenRunState)
    return context.trust


# What a leader remembers in order to bound claims. It is not stored, so a successor learns it anew.


MAX_TRIPS = 4096
FAR_REVIEWS = 8
MAX_LEAD = 4.0
"""At first, a contributor is believed to be at most this many times as fast as is usual in its stage."""


@dataclass(frozen=True)
class Trip:
    """A training microbatch from its release to its return, on the leader's clock."""

    replicas: tuple[str, ...]
    began_at: float
    ended_at: float

    @property
    def seconds(self) -> float:
        """How long it has taken."""
        return self.ended_at - self.began_at


@dataclass
class SpeedLimit:
    """The speed that an overloaded contributor is held to."""

    tokens_per_s: float
    delay_s: float
    """By how much its trips were longer than the others before."""
    reviews_left: int
    delays_since: list[float] = field(default_factory=list)
    """The same in each review since."""


@dataclass
class SpeedEvidence:
    """What the trips of one contributor have shown."""

    claim: float = 0.0
    """The tokens/s that it has reported last."""
    told: float = 0.0
    """The tokens/s that it has last told within a round."""
    highest: float = 0.0
    """The most tokens/s that plans have counted on since the last review."""
    tested: float = 0.0
    """The same in the newest review that has found no delay."""
    lead: float = MAX_LEAD
    """How many times the usual speed of its stage it may claim."""
    idle_leads: int = 0
    """The reviews in a row in which its lead has brought neither more work nor shorter trips."""
    far_delays: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=FAR_REVIEWS))
    """While it claims far more than any other: the delay of its trips in each review, and the standard error."""
    newest_trip_s: float = 0.0
    suspicion: float = 0.0
    """The standard errors by which its trips were too long, added up over reviews (a CUSUM test)."""
    latency_s: float = 0.0
    """The delay that its trips also have with less work."""
    limit: SpeedLimit | None = None
    limits: int = 0
    """How many limits have run out."""


@dataclass(frozen=True)
class ValidationResult:
    """The loss of a validation microbatch on one route."""

    route: PlannedRoute
    contributors: frozenset[str]
    """Those on the route that another route can avoid."""
    loss: float


@dataclass
class ClaimMemory:
    """What a leader has measured of contributors."""

    trips: deque[Trip] = field(default_factory=lambda: deque(maxlen=MAX_TRIPS))
    """Those since the last review."""
    speeds: dict[str, SpeedEvidence] = field(default_factory=dict)
    validated_step: int = -1
    validations: int = 0
    results: dict[int, list[ValidationResult]] = field(default_factory=dict)
    """Validation microbatch -> its results in the step whose id is `validated_step`."""
    wrong_losses: Counter[str] = field(default_factory=Counter)
    """Contributor -> the validation microbatches in a row that have had a wrong loss on its routes."""
    misses: Counter[str] = field(default_factory=Counter)
    """Contributor -> the validation microbatches in a row that have not come back from its routes."""

    def forget(self, peer: str) -> None:
        """Drop what is known of a peer that has gone."""
        self.speeds.pop(peer, None)
        self.wrong_losses.pop(peer, None)
        self.misses.pop(peer, None)


# What members have lately said about each other, kept for the judge. Pure.


STATEMENT_ROUNDS = 4
"""A statement waits this many rounds for a second witness. Over a longer time, unrelated mishaps would add up."""


@dataclass
class Charge:
    """The statements that one member has had one kind of fault."""

    witnesses: dict[str, int] = field(default_factory=dict)
    """Witness -> the rounds for which its statement still counts."""
    costly: set[str] = field(default_factory=set)
    """The witnesses whose statements have cost the run something in this round."""
    is_confirmed: bool = False


class Statements:
    """The open charges. Only the judge reads and writes them."""

    def __init__(self) -> None:
        self.charges: dict[tuple[str, Fault], Charge] = {}

    def add(self, witness: str, subject: str, fault: Fault) -> Charge:
        """Note a statement, and return the charge to which it belongs."""
        charge = self.charges.setdefault((subject, fault), Charge())
        charge.witnesses[witness] = STATEMENT_ROUNDS
        return charge

    def end_round(self) -> None:
        """Forget old statements. A confirmed charge has had its effect, and must not lend weight to later ones."""
        for key, charge in list(self.charges.items()):
            charge.witnesses = {witness: left - 1 for witness, left in charge.witnesses.items() if left > 1}
            charge.costly.clear()
            if charge.is_confirmed or not charge.witnesses:
                del self.charges[key]
