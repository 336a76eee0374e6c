"""Each lie of a fault schedule is named in an event, and the run commits every step."""

from __future__ import annotations

import pytest

from actors.interface.fault_schedule import WRONG_WORK, Lie, parse_all
from tests.worlds.steps.seeds import SETTLE_S, names_of
from tests.worlds.steps.shards import MAX_BUILD_S
from tests.worlds.steps.world import StepWorld
from tests.worlds.trace import Trace

LAYOUT = (3, 3)
NOTICED = {
    Lie.NORM: "continues without s1r0 (stage 1): its average is not the one that the replicas",
    Lie.GRADIENT: "continues without s1r0 (stage 1): its part of the average is missing or not finite",
    Lie.AVERAGE: "continues without s1r0 (stage 1): its average is not the one that the replicas",
    Lie.PARAMETERS: "continues without s1r0 (stage 1): it holds other parameters than the rest of its stage",
    Lie.COUNTED: "continues without s1r0 (stage 1): there is no microbatch -1",
    Lie.SPEED: "continues without s1r0 (stage 1): it computes inf tokens/s",
    Lie.TRAFFIC: "continues without s1r0 (stage 1): it sent something over a boundary that does not exist",
    Lie.MICROBATCH: "a message of s1r0 (stage 1) is ignored (MicrobatchDone)",
    Lie.DECISION: "s1r0 (stage 1) reports a decision for slot 5 that no quorum has signed",
    Lie.END: "the run continues without s1r0, which has ended",
    Lie.VOUCH: "a message of s1r0 (stage 1) is ignored (StateAttestation): it vouches for itself",
    Lie.PROPOSAL: "a proposal of s1r2 (stage 1) is refused: it ends the run before its last step",
    Lie.BALLOT: "s1r2 (stage 1) is removed for good: as the leader, it has proposed different decisions to others",
    Lie.NAN: "s1r0 (stage 1) has computed a value that is not finite",
    Lie.SILENCE: "s1r0 (stage 1) for 2 s, and go around it",
}


@pytest.mark.slow
@pytest.mark.parametrize("lie", [lie for lie in Lie if lie not in WRONG_WORK])  # see test_checked_work.py
def test_a_lie_is_noticed_and_harms_nothing(lie: Lie) -> None:
    who, name = ("leader", "s1r2") if lie in (Lie.PROPOSAL, Lie.BALLOT) else ("s1r0", "s1r0")
    world = StepWorld(5, LAYOUT, trace=Trace(), steps=6, validate_every=0, liars=1, liar=name)
    world.run(MAX_BUILD_S)
    places = [(one, int(one[1]), int(one[3])) for one in names_of(LAYOUT)]
    world.schedule(parse_all([f"lie {who} {lie} at step 3"], places, 6))
    assert world.settle(SETTLE_S) == "" and not world.missing()
    assert any(NOTICED[lie] in text for _, _, _, text in world.said)
    assert world.now < 60.0, "the others wait for a participant that they know to lie"
    if lie is Lie.BALLOT:
        assert name not in [member.name for member in world.named("s0r0").core.context.view.members]
