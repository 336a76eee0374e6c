"""The short form of `bench open --only journey`: a lab and two strangers, on loopback."""

from __future__ import annotations

import pytest

from benchmarks.open.journey import PACE, Story, settings_in, steps_lost_by_steering
from benchmarks.testbed.loopback_club import loopback_club
from orchestrator.installation.run_configs import RUN_CONFIGS
from tests.ports import free_ports

pytestmark = pytest.mark.system


def test_a_stranger_types_one_line_and_stays_through_changes_and_a_resume(tmp_path, forking):
    with loopback_club({name: tmp_path / name for name in ("lab", "Slow", "Ada")}, forking) as machines:
        lab, slow, ada = machines.friends
        story = Story(lab)
        lab.command = ["simulate", "--config", str(RUN_CONFIGS / "open_small.yaml"), *settings_in(lab.folder), PACE]
        lab.command += [f"public.listen=127.0.0.1:{free_ports(1)[0]}"]
        lab.switch_on()
        story.open()
        story.come(slow, "--up", "2")
        story.come(ada)
        story.await_refusal(slow)
        assert slow.has_said("it needs an uplink of 5.0 Mbit/s, which is 3.0 Mbit/s more")
        story.wait(lambda: story.has_joined(ada), "the contributor")
        (lab.folder / "more.txt").write_text("A stranger joins the run. " * 4000)
        story.steer(str(lab.folder / "more.txt"))
        assert not steps_lost_by_steering(story.decisions())
        lab.cut_power()
        lab.switch_on()
        story.wait(lambda: story.has_joined(ada, 2), "the contributor's return")
        story.finish([ada])
        assert ada.commands == 1
        assert story.verified_rows(ada) == (2, 2)
