"""Parses fault schedules, one sentence for each fault. Simulated worlds and real runs use the same ones.

    kill stage-1/0 at step 5                         SIGKILL to the whole participant; it restarts at once
    kill stage-1/0 20s at step 5                     the same, but it restarts after 20 s
    kill leader mesh at step 5 averaging             only its mesh process; `shard`: only its shard processes
    freeze swift-otter shard 20s at second 12        SIGSTOP, and SIGCONT after 20 s
    slow stage-2 x4 30s at step 3                    its shards take four times as long
    partition stage-0/0+stage-1/0 20s at second 30   drops all messages between these two and the others
    one-way stage-0/1 20s at step 4 forward          drops all messages that it sends; it still receives
    kill driver at step 3
    lie stage-1/0 norm at step 5                     it reports a norm that is no number; `Lie` has all lies
    lie stage-1/0 nan at step 5                      its device computes one NaN, in one pass

Phases are those of the participant that the fault happens to: `forward` and `backward` when its shards begin such work,
`averaging` when its gradient is exported, `prepared` between its report and the decision, `decided` between the
decision and the update. A fault happens when the participant first reaches the phase, in that step or a later one.

Direct links have more: `sending` and `receiving` an activation or its gradient, `summing` an average, and `lending` and
`borrowing` a state. Nobody knows beforehand who will lend, so a fault in that phase hits the first target that does.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum

LEADER = "leader"
DRIVER = "driver"
LENDER = "lender"


class FaultKind(StrEnum):
    """Kinds of faults."""

    KILL = "kill"
    FREEZE = "freeze"
    SLOW = "slow"
    PARTITION = "partition"
    ONE_WAY = "one-way"
    LIE = "lie"


class Lie(StrEnum):
    """What a participant lies about: for one step or, with `WRONG_WORK`, until it is removed."""

    NORM = "norm"
    """The norm of its gradient is no number."""
    GRADIENT = "gradient"
    """Its gradient is no number."""
    AVERAGE = "average"
    """It has another average than its stage."""
    PARAMETERS = "parameters"
    """It has other parameters than its stage."""
    COUNTED = "counted"
    """It has counted a microbatch that does not exist."""
    SPEED = "speed"
    """It computes infinitely fast."""
    TRAFFIC = "traffic"
    """It has sent bytes between stages that do not exist."""
    MICROBATCH = "microbatch"
    """A microbatch is done that does not exist."""
    DECISION = "decision"
    """The run has given it all stages."""
    END = "end"
    """The run has ended."""
    VOUCH = "vouch"
    """Its own parameters are the right ones."""
    PROPOSAL = "proposal"
    """As the leader, it proposes to end the run."""
    BALLOT = "ballot"
    """As the leader, it proposes different decisions to different participants."""
    SILENCE = "silence"
    """It says nothing at all."""
    ZEROS = "zeros"
    """Its activations and their gradients are zero."""
    NOISE = "noise"
    """Its activations and their gradients are noise of the right size."""
    FLIP = "flip"
    """Its activations and their gradients have the wrong sign."""
    STALE = "stale"
    """It computes its activations and their gradients with weights that it does not update."""
    REPLAY = "replay"
    """It sends the same activations and gradients for every microbatch."""
    HUNDREDFOLD = "hundredfold"
    """Its part of the average is a hundred times too large."""
    NAN = "nan"
    """One value of its next pass is NaN, as on a flaky GPU. The participant itself stays honest."""
    LATER_ZEROS = "later-zeros"
    """It sends zeros, but only after its first inner step of each round."""
    LATER_NOISE = "later-noise"
    """It sends noise, but only after its first inner step of each round."""
    LATER_REPLAY = "later-replay"
    """It replays one result, but only after its first inner step of each round."""


CHEATS = (Lie.ZEROS, Lie.NOISE, Lie.FLIP, Lie.STALE, Lie.REPLAY, Lie.HUNDREDFOLD)
"""Wrong work, which only `consensus.check_share` finds."""
LATER_CHEATS = {Lie.LATER_ZEROS: Lie.ZEROS, Lie.LATER_NOISE: Lie.NOISE, Lie.LATER_REPLAY: Lie.REPLAY}
"""Wrong work that no replica can prove by recomputing it -> what is sent. Flowing rounds find it by its losses."""
WRONG_WORK = (*CHEATS, *LATER_CHEATS)


class FaultTarget(StrEnum):
    """The processes of a participant that a fault happens to."""

    PARTICIPANT = "participant"
    MESH = "mesh"
    SHARD = "shard"


class StepPhase(StrEnum):
    """Phases of a step at one participant."""

    BEGIN = "begin"
    FORWARD = "forward"
    BACKWARD = "backward"
    AVERAGING = "averaging"
    PREPARED = "prepared"
    DECIDED = "decided"
    SENDING = "sending"
    RECEIVING = "receiving"
    SUMMING = "summing"
    LENDING = "lending"
    BORROWING = "borrowing"


@dataclass(frozen=True)
class Fault:
    """One fault of a schedule."""

    what: FaultKind
    who: tuple[str, ...]
    """The targets of the fault: names, `stage-S`, `stage-S/R`, `leader` or `driver`."""
    part: FaultTarget = FaultTarget.PARTICIPANT
    seconds: float = 0.0
    """Duration. For `kill`: time until the participant restarts."""
    factor: float = 1.0
    """How many times as long jobs take under the fault `slow`."""
    lie: Lie | None = None
    """The lie that is told, if the fault is `lie`."""
    step: int | None = None
    phase: StepPhase = StepPhase.BEGIN
    second: float | None = None
    """Seconds since training began, if no step is given."""

    def __str__(self) -> str:
        part = f" {self.part}" if self.part is not FaultTarget.PARTICIPANT else ""
        factor = f" x{self.factor:g}" if self.what is FaultKind.SLOW else ""
        seconds = f" {self.seconds:g}s" if self.seconds else ""
        phase = f" {self.phase}" if self.phase is not StepPhase.BEGIN else ""
        when = f"step {self.step}{phase}" if self.step is not None else f"second {self.second:g}"
        lie = f" {self.lie}" if self.lie is not None else ""
        return f"{self.what} {'+'.join(self.who)}{part}{lie}{factor}{seconds} at {when}"

    def means(self, name: str, stage: int, replica: int) -> bool:
        """Whether the fault names this participant, in any form. `leader` names none."""
        return bool({name, f"stage-{stage}", f"stage-{stage}/{replica}"} & set(self.who))

    def role_of(self, name: str, stage: int, replica: int) -> str:
        """Return the name or role under which `hit` lists this participant when the fault happens to it."""
        if self.phase is StepPhase.LENDING:
            return LENDER
        return name if self.means(name, stage, replica) else LEADER

    def hit(self, places: Iterable[tuple[str, int, int]]) -> list[str]:
        """Return the fault's expected victims: the roles that it names, and the matching names in `places`."""
        if self.phase is StepPhase.LENDING:
            return [LENDER]
        roles = [role for role in (LEADER, DRIVER) if role in self.who]
        return [*roles, *(name for name, stage, replica in places if self.means(name, stage, replica))]


_FAULT = re.compile(
    r"(?P<what>kill|freeze|slow|partition|one-way|lie) (?P<who>\S+)( (?P<part>mesh|shard|participant))?"
    rf"( (?P<lie>{'|'.join(Lie)}))?"
    r"( x(?P<factor>\d{1,9}(\.\d{1,9})?))?( (?P<seconds>\d{1,9}(\.\d{1,9})?)s)? at "
    rf"(step (?P<step>\d{{1,9}})( (?P<phase>{'|'.join(StepPhase)}))?"
    r"|second (?P<second>\d{1,9}(\.\d{1,9})?))"
)
FORM = (
    "Write `kill|freeze|slow|partition|one-way WHO [mesh|shard] [xFACTOR] [SECONDSs] at step N "
    f"[{'|'.join(list(StepPhase)[1:])}]` or `... at second T`, or `lie WHO LIE at ...`"
)


def parse(text: str) -> Fault:
    """Parse one fault; `str` does the reverse. Raises ValueError with one sentence."""
    matched = _FAULT.fullmatch(" ".join(text.split()))
    if matched is None:
        raise ValueError(f"{text!r} is not a fault. {FORM}.")
    groups = matched.groupdict()
    fault = Fault(
        FaultKind(groups["what"]),
        tuple(groups["who"].split("+")),
        FaultTarget(groups["part"] or FaultTarget.PARTICIPANT),
        float(groups["seconds"] or 0),
        float(groups["factor"] or 1),
        Lie(groups["lie"]) if groups["lie"] else None,
        int(groups["step"]) if groups["step"] is not None else None,
        StepPhase(groups["phase"] or StepPhase.BEGIN),
        float(groups["second"]) if groups["second"] is not None else None,
    )
    if (problem := _problem(fault)) is not None:
        raise ValueError(f"{text!r}: {problem}.")
    return fault


def _problem(fault: Fault) -> str | None:
    """Return why a fault makes no sense, None if it does."""
    cuts_links = fault.what in (FaultKind.PARTITION, FaultKind.ONE_WAY)
    if "" in fault.who:
        return "a name is missing beside `+`"
    if (fault.what is FaultKind.LIE) != (fault.lie is not None):
        return f"`lie` needs one of {', '.join(Lie)}; other faults have none"
    if fault.what is FaultKind.LIE and (fault.seconds or DRIVER in fault.who):
        return "a participant lies for one step, and a driver does not: remove the duration or the driver"
    if fault.what not in (FaultKind.KILL, FaultKind.LIE) and not fault.seconds:
        return "add a duration, such as `20s`"
    if fault.what is FaultKind.KILL and fault.seconds and (fault.part is FaultTarget.SHARD or DRIVER in fault.who):
        return "shards restart at once, and a driver never restarts: remove the duration"
    if (fault.what is FaultKind.SLOW) != (fault.factor != 1) or fault.factor < 1:
        return "`slow` needs a factor above 1, such as `x4`; other faults have none"
    if fault.part is not FaultTarget.PARTICIPANT and (cuts_links or fault.what in (FaultKind.SLOW, FaultKind.LIE)):
        return f"`{fault.what}` happens to a whole participant: remove `{fault.part}`"
    if DRIVER in fault.who:
        if len(fault.who) > 1:
            return "`driver` cannot be combined with others: write two faults"
        if cuts_links or fault.what is FaultKind.SLOW or fault.part is not FaultTarget.PARTICIPANT:
            return "the driver can only be killed or frozen"
        if fault.phase is not StepPhase.BEGIN:
            return "the driver has no phases of a step: remove the phase"
    return None


def parse_all(texts: Sequence[str], places: Sequence[tuple[str, int, int]], steps: int) -> tuple[Fault, ...]:
    """Parse a schedule for participants at (name, stage, replica). Raises ValueError for a fault that cannot happen."""
    known = {LEADER, DRIVER}
    for name, stage, replica in places:
        known |= {name, f"stage-{stage}", f"stage-{stage}/{replica}"}
    faults = tuple(parse(text) for text in texts)
    for text, fault in zip(texts, faults, strict=True):
        unknown = [who for who in fault.who if who not in known]
        if unknown:
            raise ValueError(f"{text!r}: there is no participant {unknown[0]}. Known: {', '.join(sorted(known))}.")
        if fault.step is not None and fault.step >= steps:
            raise ValueError(f"{text!r}: the run has the steps 0 to {steps - 1}.")
        everybody = len(fault.hit(places)) == len(places)
        if fault.what in (FaultKind.PARTITION, FaultKind.ONE_WAY) and everybody and LEADER not in fault.who:
            raise ValueError(f"{text!r}: no participant is left on the other side.")
    return faults
