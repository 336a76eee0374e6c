"""Decides whether signed evidence proves a member's work wrong, so that a decision may *convict* and bar it.

A member signs each activation or gradient that it sends (its *answer*). A *twin*, another replica of the stage,
recomputes some answers, and signs a *finding* with random projections of both results. Evidence convicts if enough
twins agree with each other and not with the answer. Every voter checks that.

benchmarks/studies/protocols.md says what honest machines differ by. Old decisions are verified by these limits, so they
may only become lower.

Codecs amplify rounding. So a twin that disagrees computes again with 3 % noise, and widens the tolerance by twice its
own change (its *spread*).

Evidence may instead consist of several replicas' findings that the member's *parts* of the average have an impossible
size. With local steps, a comparison is *local* if member or twin has stepped away from the last commit's weights. Such
a comparison convicts nobody by default (`have_equal_weights`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import combinations
from typing import Any, ClassVar, Protocol

import numpy as np

from actors.steps.consensus.decision import Decision
from actors.steps.consensus.digests import digest
from actors.steps.consensus.evidence import Evidence, SignedAnswer, TwinFinding
from actors.steps.consensus.proof import DecisionProofs
from actors.steps.shared.arrays import PROJECTIONS, vector_norm

TOLERANCE = 0.1
"""The tolerance of the `distance` between results of the same weights."""

# Within a round of local steps, replicas have other weights. This is the tolerance of the distance between the
# directions then, which is 1.41 for unrelated ones; and the factor by which the sizes may differ. Honest replicas
# exceed both when the loss is low, so this tolerance only decides who is checked more often.
LOCAL_TOLERANCE = 1.1
LOCAL_FACTOR = 10.0

SPREADS = 2.0
"""A result may also be this many times as far away as the twin's own moves with other rounding."""
FP8_SPREAD = 0.17
"""The least spread of a finding with `consensus.allows_fp8`. A twin with another dtype cannot measure FP8's rounding,
which has moved the input gradient of a stage of SmolLM2-135M by up to this much."""

MARGIN = 2.0
"""An answer has to be this many times as far from the twins as they are from each other."""


class _Signable(Protocol):
    """A dataclass with a signature."""

    __dataclass_fields__: ClassVar[dict[str, Any]]

    @property
    def signature(self) -> bytes: ...


def signed[Statement: _Signable](proofs: DecisionProofs, statement: Statement) -> Statement:
    """Return a statement with this participant's signature."""
    return replace(statement, signature=proofs.sign_statement(type(statement).__name__, statement))


def is_signed[Statement: _Signable](proofs: DecisionProofs, peer: str, statement: Statement) -> bool:
    """Whether a peer has signed a statement."""
    return proofs.has_stated(peer, type(statement).__name__, replace(statement, signature=b""), statement.signature)


def distance(one: bytes, other: bytes, *, of_directions: bool = False) -> float:
    """Return the distance of two tensors over the geometric mean of their sizes, from their projections.

    That is 1.41 for unrelated ones, 2 for opposite ones, and infinite if just one is zero or any is not finite.
    `of_directions`: sizes count only beyond `LOCAL_FACTOR`.
    """
    a, b = (np.frombuffer(projections, "<f4").astype(np.float64) for projections in (one, other))
    if not (np.isfinite(a).all() and np.isfinite(b).all()):
        return math.inf
    # `fsum` is exactly rounded, so every voter gets the same bits.
    size_a = math.sqrt(math.fsum(a * a))
    size_b = math.sqrt(math.fsum(b * b))
    if not (size_a and size_b):
        return math.inf if size_a or size_b else 0.0
    if of_directions and 1 / LOCAL_FACTOR <= size_a / size_b <= LOCAL_FACTOR:
        b = b * (size_a / size_b)
        size_b = size_a
    return math.sqrt(math.fsum((a - b) * (a - b)) / size_a / size_b)


def is_local(answer: SignedAnswer, finding: TwinFinding) -> bool:
    """Whether member and twin may have had other weights."""
    return bool(answer.inner_steps or finding.inner_steps)


def difference(answer: SignedAnswer, finding: TwinFinding) -> float:
    """Return how far an answer is from the twin's result."""
    return distance(finding.claimed, finding.own, of_directions=is_local(answer, finding))


def tolerance(answer: SignedAnswer, finding: TwinFinding) -> float:
    """Return how far an honest answer may be from the twin's result."""
    return math.hypot(LOCAL_TOLERANCE if is_local(answer, finding) else TOLERANCE, SPREADS * finding.spread)


def differs(answer: SignedAnswer, finding: TwinFinding) -> bool:
    """Whether an answer is further from the twin's result than honest machines are."""
    return difference(answer, finding) > tolerance(answer, finding)


def points_elsewhere(finding: TwinFinding) -> bool:
    """Whether an answer has hardly anything in common with the twin's result, whatever their sizes are."""
    if not 0 < (apart := distance(finding.claimed, finding.own)) < math.inf:
        return apart > 0
    a, b = (np.frombuffer(projections, "<f4").astype(np.float64) for projections in (finding.claimed, finding.own))
    return vector_norm(a / vector_norm(a) - b / vector_norm(b)) > LOCAL_TOLERANCE


def is_finding(proofs: DecisionProofs, answer: SignedAnswer, finding: TwinFinding) -> bool:
    """Whether a finding is well-formed, about this answer, and signed by its twin."""
    whole = len(finding.claimed) == len(finding.own) == 4 * PROJECTIONS and 0 <= finding.spread < math.inf
    return whole and finding.answer == digest(answer) and is_signed(proofs, finding.twin, finding)


Comparable = Callable[[SignedAnswer, TwinFinding], bool]
"""Says whether the weights of a member and a twin were so alike that a difference can convict."""


def have_equal_weights(answer: SignedAnswer, finding: TwinFinding) -> bool:
    """Whether both have computed with the common weights. Honest replicas drift far apart within a round."""
    return not is_local(answer, finding)


def are_conclusive(answer: SignedAnswer, findings: Sequence[TwinFinding]) -> bool:
    """Whether the twins agree with each other, and not with the answer."""
    local = any(is_local(answer, finding) for finding in findings)
    apart = max(distance(first.own, second.own, of_directions=local) for first, second in combinations(findings, 2))
    return all(
        finding.seed == findings[0].seed and differs(answer, finding) and difference(answer, finding) > MARGIN * apart
        for finding in findings
    )


def accusers_needed(decision: Decision) -> int:
    """Return how many replicas have to accuse a member: more than the tolerated Byzantine ones, and at least two."""
    return max(2, decision.liars + 1)


def may_convict(known: Decision, accused: str, accusers: Sequence[str]) -> bool:
    """Whether these are the right kind of accusers. Contributors may all be one person, so alone they convict nobody.

    A founder is convicted only by founders.
    """
    founders = [accuser not in known.contributors for accuser in accusers]
    return any(founders) if accused in known.contributors else all(founders)


def proves(
    proofs: DecisionProofs, known: Decision, evidence: Evidence, comparable: Comparable = have_equal_weights
) -> bool:
    """Whether evidence convicts a participant after this decision. Only a pardon makes it expire."""
    peer = evidence.peer
    answer = evidence.answer
    if evidence.step_id <= known.pardoned_until(peer):
        return False
    if answer is not None:
        accusers = [finding.twin for finding in evidence.twins]
        stages = {answer.stage}
    else:
        accusers = [finding.witness for finding in evidence.parts]
        stages = {finding.stage for finding in evidence.parts}
    # There must be exactly as many findings as needed, each from a different accuser other than the accused.
    if not len({*accusers} - {peer}) == len(evidence.twins) + len(evidence.parts) == accusers_needed(known):
        return False
    # The accused and all accusers must have been assigned the same stage, and none may be barred.
    if len(stages) > 1:
        return False
    for involved in (peer, *accusers):
        if known.is_barred(involved) or not stages.issubset(known.assignments.get(involved, ())):
            return False
    if not may_convict(known, peer, accusers):
        return False
    if answer is None:
        return all(finding.peer == peer and is_signed(proofs, finding.witness, finding) for finding in evidence.parts)
    if answer.peer != peer:
        return False
    return (
        is_signed(proofs, peer, answer)
        and all(is_finding(proofs, answer, finding) for finding in evidence.twins)
        and all(comparable(answer, finding) for finding in evidence.twins)
        and are_conclusive(answer, evidence.twins)
    )


def convictions_error(
    proofs: DecisionProofs, known: Decision, decision: Decision, comparable: Comparable = have_equal_weights
) -> str:
    """Why a decision cannot follow on another, as far as convictions are concerned; empty if it can. See `proves`."""
    standing = tuple(peer for peer in known.convicted if decision.pardoned_until(peer) <= known.pardoned_until(peer))
    if decision.convicted[: len(standing)] != standing:
        return "a convicted participant would be forgotten"
    new = decision.convicted[len(standing) :]
    if len(new) > 1 or (new and (decision.record is not None or decision.rollbacks != known.rollbacks)):
        return "a conviction needs a decision of its own"
    if new != tuple(evidence.peer for evidence in decision.evidence) or not all(
        proves(proofs, known, evidence, comparable) for evidence in decision.evidence
    ):
        return "its evidence does not prove that work was wrong"
    stays_member = any(decision.view.member(peer) is not None for peer in decision.convicted)
    return "a convicted participant would be a member" if stays_member else ""


def grounds(evidence: Evidence) -> str:
    """Return what valid evidence shows, for people."""
    if (answer := evidence.answer) is None:
        return f"{len(evidence.parts)} other replicas found its parts of the average of an impossible size"
    kind = "a gradient" if answer.is_gradient else "an activation"
    return f"it has signed {kind} that {len(evidence.twins)} other replicas compute otherwise"
