"""Evidence convicts only if the accused has signed an answer and enough of its replicas have signed against it."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest

from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.digests import digest
from actors.steps.consensus.evidence import Evidence, PartFinding, SignedAnswer, TwinFinding
from actors.steps.consensus.proof import DecisionProofs
from actors.steps.shared.arrays import PROJECTIONS
from actors.steps.shared.verdict import convictions_error, distance, points_elsewhere, proves, signed
from orchestrator.ledger.proofs.convictions import Convictions, unproven
from orchestrator.testing.stub_crypto import StubCrypto

STAGES = {"a": 1, "b": 1, "s": 1, "x": 0}
SECRETS = {peer: peer.encode() for peer in STAGES}
MEMBERS = tuple(Voter(peer, 1, peer, stage) for peer, stage in STAGES.items())
KNOWN = Decision(4, 1, MEMBERS, 3, assignments={peer: (stage,) for peer, stage in STAGES.items()})
TRUE, OTHER = np.random.default_rng(0).standard_normal((2, PROJECTIONS)).astype("<f4")


def proofs(peer: str, run: str = "run") -> DecisionProofs:
    return DecisionProofs(run, StubCrypto(SECRETS, peer), lambda _: False)


def against(claimed=OTHER, twins="ab", inner_steps=0, signer="s", **last) -> Evidence:
    """Evidence against `s`; `last` changes the finding of the last twin."""
    answer = signed(proofs(signer), SignedAnswer("s", 3, 0, 1, inner_steps, (b"x",), b"y"))
    findings = [
        TwinFinding(twin, digest(answer), b"seed", claimed.tobytes(), TRUE.tobytes(), 0.0, inner_steps)
        for twin in twins
    ]
    findings[-1] = replace(findings[-1], **last.pop("finding", {}))
    return Evidence("s", answer, tuple(signed(proofs(last.get("forger", one.twin)), one) for one in findings))


def of_parts(*witnesses: str) -> Evidence:
    return Evidence("s", parts=tuple(signed(proofs(one), PartFinding(one, "s", 1, 3)) for one in witnesses))


def convicting(evidence: Evidence) -> Decision:
    members = tuple(one for one in MEMBERS if one.peer_id != "s")
    return replace(KNOWN, slot=5, view_number=2, members=members, convicted=("s",), evidence=(evidence,))


@pytest.mark.parametrize(
    ("other", "wanted"), [(TRUE, 0), (-TRUE, 2), (100 * TRUE, 9.9), (0 * TRUE, math.inf), (math.nan * TRUE, math.inf)]
)
def test_the_distance_sees_signs_and_sizes(other, wanted: float) -> None:
    assert distance(TRUE.tobytes(), other.tobytes()) == pytest.approx(wanted)


@pytest.mark.parametrize("evidence", [against(), against(1.2 * TRUE), against(-TRUE), of_parts("a", "b")])
def test_two_replicas_convict(evidence: Evidence) -> None:
    assert convictions_error(proofs("x"), KNOWN, convicting(evidence)) == ""


WORTHLESS = {
    "rounding": against(TRUE + OTHER / 50),
    "drift in a round": against(2 * TRUE + OTHER, inner_steps=5),
    "one twin": against(twins="a"),
    "one twin twice": against(twins="aa"),
    "the accused as twin": against(twins="as"),
    "a twin of another stage": against(twins="ax"),
    "forged findings": against(forger="x"),
    "a forged answer": against(signer="x"),
    "a twin that agrees": against(finding={"claimed": TRUE.tobytes()}),
    "twins that disagree": against(finding={"own": (-TRUE).tobytes()}),
    "a result that depends on rounding": against(finding={"spread": 1.0}),
    "a twin without the common weights": against(finding={"inner_steps": 1}),
    "a twin that is far ahead": against(inner_steps=1, finding={"inner_steps": 9}),
    "a finding about another answer": against(finding={"answer": b"other"}),
    "other projections": against(finding={"seed": b"other"}),
    "too few projections": against(finding={"own": b"123"}),
    "one witness": of_parts("a"),
    "one witness twice": of_parts("a", "a"),
    "a witness of another stage": of_parts("a", "x"),
    "nothing": Evidence("s"),
}


@pytest.mark.parametrize("what", WORTHLESS)
def test_a_leader_cannot_convict_by(what: str) -> None:
    assert "does not prove" in convictions_error(proofs("x"), KNOWN, convicting(WORTHLESS[what]))


@pytest.mark.parametrize("claimed", [0 * TRUE, -TRUE, 100 * TRUE, OTHER])
def test_unequal_weights_convict_nobody_but_such_a_decision_of_an_old_run_still_verifies(claimed) -> None:
    decision, old_run = convicting(against(claimed, inner_steps=5)), Convictions(proofs("x"))
    assert "does not prove" in convictions_error(proofs("x"), KNOWN, decision)
    assert [old_run.follow(one) for one in (KNOWN, decision)] == ["", ""]


def test_only_the_direction_of_a_later_local_step_can_lead_to_a_dispute() -> None:
    assert all(points_elsewhere(against(one).twins[0]) for one in (0 * TRUE, -TRUE, OTHER, math.nan * TRUE))
    assert not any(points_elsewhere(against(one).twins[0]) for one in (TRUE, 1000 * TRUE, TRUE + OTHER))


def test_evidence_holds_for_one_run_and_needs_more_twins_than_may_lie() -> None:
    assert not proves(proofs("x", "another run"), KNOWN, against())
    assert not proves(proofs("x"), replace(KNOWN, liars=2), against())
    assert not proves(proofs("x"), replace(KNOWN, convicted=("a",)), against())


def test_a_conviction_is_for_good() -> None:
    done = convicting(against())
    after = replace(done, slot=6, evidence=())
    assert convictions_error(proofs("x"), done, after) == ""
    assert "forgotten" in convictions_error(proofs("x"), done, replace(after, convicted=()))
    assert "a member" in convictions_error(proofs("x"), done, replace(after, members=MEMBERS))
    assert "does not prove" in convictions_error(proofs("x"), KNOWN, replace(done, evidence=()))


def test_verify_checks_the_evidence_again_and_compares_the_report() -> None:
    true, false = Convictions(proofs("x")), Convictions(proofs("x"))
    assert [true.follow(one) for one in (KNOWN, convicting(against()))] == ["", ""]
    assert [(one.name, one.step) for one in true.found] == [("s", 3)]
    assert "does not prove" in [false.follow(one) for one in (KNOWN, convicting(against(twins="a")))][1]
    report = {"convicted": [{"name": name, "peer_id": name} for name in "sa"]}
    assert ["says that a was" in text for text in unproven(report, true.found)] == [True]
