"""The faults that a member can have: what its owner is told, and how soon each leads to a suspension.

A *suspended* member gets no work for some rounds. `fault_record.py` counts each member's recent faults (its *strikes*)
and applies the rules of this table. Most faults occur only in open runs, whose *contributors* are strangers, and whose
*founders* are the members on which the run relies.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

USUAL_ROUNDS = 7
"""The rounds for which a fault that has come back suspends a contributor. Each new try can cost the run a third of a
round, so a shorter time would let one machine take more than a twentieth of its speed."""
FIRST_SUSPENSION = 4
"""The rounds for which glitches (non-finite values) first suspend a member, including the round under way."""
MAX_STRIKES = 3
"""The number of recent glitches that suspend a member."""


class Fault(Enum):
    """Why a member gets no work. The value is what it is told."""

    SILENT = "its microbatches do not come back"
    UPLINK = "it has missed the deadline of the average, and gets work again when its link is fast enough"
    LOSSES = "its microbatches have clearly higher losses than those of its peers"
    SPOILT = "values that are not finite keep arising on its routes"
    WRONG = "what it has sent does not fit the round"
    OVERSIZED = "its values have made the average far too large"
    THIN = "its part would lengthen each round by more than its work saves"
    """This one costs the run nothing, and is never entered: the member only stands by."""
    NOT_FINITE = "its values are repeatedly not finite"
    SLOW = "its microbatches keep coming back late"
    HOLDS_UP = "a whole step has had to wait for it"
    UNFINISHED = "its work keeps being lost before the end of a round"
    NO_LOG = "it keeps computing without telling the leader what it has computed"
    STALLS = "it keeps holding up the average"
    EXCLUDED = "steps keep having to go on without it"
    WRONG_AVERAGE = "it has sent or reported another average than the founders have"
    OTHER_AVERAGE = "it keeps ending rounds with other values than the founders have"
    """The owner of a chunk may be the cause. After the first one, sums are signed for a round, which shows that."""
    UNCONFIRMED = "it keeps reporting faults of others that nobody confirms"
    DISRUPTS = "its reports keep forcing new plans"
    FALSE_CLAIM = "it keeps claiming what cannot be true"
    VALIDATION = "it spoils the microbatches of validations"

    @property
    def may_be_uplink(self) -> bool:
        """Whether the member has to measure its uplink again before it gets work."""
        return self in (Fault.SILENT, Fault.UPLINK, Fault.THIN)

    @property
    def rule(self) -> FaultRule:
        """The rule that says when this fault suspends a member, and for how long."""
        return _RULES[self]


@dataclass(frozen=True)
class FaultRule:
    """What follows from a kind of fault."""

    advice: str
    """What the machine's owner should do."""
    strikes: int = 2
    """The number of recent faults, this one included, that suspend a member."""
    rounds: int = USUAL_ROUNDS
    """The least number of whole rounds for which it is suspended then."""
    suspends_founders: bool = False
    may_pass: bool = False
    """Whether a healthy machine can have it for a night, through its link or other programs."""


_LINK = "Check the machine's connection, and that it does not sleep or restart"
_LOAD = "Check whether other programs use its GPU or its connection"
_CARD = "Check the GPU's cooling and clock rates, and that Tessera is unchanged"
_PROGRAM = "Check that the machine runs an unchanged release of Tessera"
_FIREWALL = "Check the machine's firewall and router, and that Tessera is unchanged"

_RULES = {
    Fault.SILENT: FaultRule(_LOAD, strikes=1, rounds=1, may_pass=True),
    Fault.UPLINK: FaultRule(_LOAD, strikes=1, rounds=1, suspends_founders=True, may_pass=True),
    Fault.LOSSES: FaultRule(_CARD, strikes=1, rounds=16),
    Fault.SPOILT: FaultRule(_CARD, strikes=1, rounds=16),
    Fault.WRONG: FaultRule(_PROGRAM, strikes=1, rounds=1, suspends_founders=True),
    Fault.OVERSIZED: FaultRule(_CARD, strikes=1, rounds=1),
    Fault.THIN: FaultRule(_LOAD),
    Fault.NOT_FINITE: FaultRule(_CARD, strikes=MAX_STRIKES, rounds=FIRST_SUSPENSION, suspends_founders=True),
    Fault.SLOW: FaultRule(_LOAD, may_pass=True),
    Fault.HOLDS_UP: FaultRule(_LOAD, strikes=1, may_pass=True),
    Fault.UNFINISHED: FaultRule(_LINK, may_pass=True),
    Fault.NO_LOG: FaultRule(_PROGRAM),
    Fault.STALLS: FaultRule(_LINK, may_pass=True),
    Fault.EXCLUDED: FaultRule(_PROGRAM),
    Fault.WRONG_AVERAGE: FaultRule(_PROGRAM, strikes=1),
    Fault.OTHER_AVERAGE: FaultRule(_CARD),
    Fault.UNCONFIRMED: FaultRule(_FIREWALL, may_pass=True),
    Fault.DISRUPTS: FaultRule(_LINK, may_pass=True),
    Fault.VALIDATION: FaultRule(_CARD, strikes=1),
    Fault.FALSE_CLAIM: FaultRule(_PROGRAM),
}
