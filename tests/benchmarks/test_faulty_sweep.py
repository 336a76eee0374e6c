"""Bugs of a contributor that have harmed others, each against the same run without it."""

from __future__ import annotations

import pytest

from benchmarks.open.faulty.outcome import Verdict
from benchmarks.open.faulty.scenes import SCENES
from benchmarks.open.faulty.trial import Trial
from tests.worlds.faulty.bugs import all_bugs
from tests.worlds.faulty.sender import FaultySender

pytestmark = pytest.mark.slow
BUGS = {
    "steady": [
        "GradientSlice.step_id:repeat",
        "GradientSlice.tensors:repeat",
        "SumTerm.step_id:repeat",
        "Forward.purpose:withhold",
    ],
    "middle": ["CheckResult.findings.own:repeat"],
    "exact": ["GradientSlice:withhold", "MicrobatchDone:withhold"],
    "exact-invented": ["LeaveRequest:invent", "Promise:invent"],
}


@pytest.mark.parametrize("name", BUGS)
def test_a_bug_harms_only_its_own_member(name):
    scene = SCENES[name]
    control = Trial(scene, scene.world()).run()
    for bug in BUGS[name]:
        sender = FaultySender(all_bugs()[bug], invents=scene.invents)
        verdict = Verdict.of(Trial(scene, scene.world(), sender).run(), control)
        assert sender.strikes and verdict.holds, f"{bug}: {verdict}"
