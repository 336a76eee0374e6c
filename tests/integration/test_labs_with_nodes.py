"""Labs with several nodes switch their cuts in virtual time. `Player` checks losses, weights and each lab's share."""

from __future__ import annotations

from dataclasses import replace

import pytest

from orchestrator.club.switching.cuts import labs_of
from tests.integration.switching.cutting import Cutting
from tests.integration.switching.story import FOUR, Story, Strike
from tests.integration.test_switching import ALL, playing, trained_by

pytestmark = pytest.mark.slow

NORTH, EAST, SOUTH, WEST = FOUR
UNEQUAL = (replace(NORTH, boxes=2), replace(EAST, boxes=3), SOUTH, WEST)


def hosts_in_last_run(player, lab):
    return player.world.machines[lab].home.spec.mesh.nodes


def test_a_notice_costs_no_step_and_a_lost_node_counts_as_a_kill_of_its_lab():
    with playing(Story(41, (Strike("north", 5),), UNEQUAL, steps=60)) as player:
        player.play_until(lambda: player.step >= 3)
        assert len(set(hosts_in_last_run(player, "east"))) == 3 and not hosts_in_last_run(player, "south")
        player.play_until(lambda: len(player.trained) == 3 and player.step % 10 == 4)
        assert set(player.commits.values()) == {1}
        player.strike(Strike("east", 0, away_s=10_000, is_of_one_node=True))
    assert trained_by(player) == [ALL, ALL - {"north"}, ALL, ALL - {"east"}]
    assert "a lost node" in player.met and 0 < player.lost_steps < 10


def test_labs_whose_boxes_have_trained_with_one_cut_get_cuts_within_their_jobs():
    labs = (replace(NORTH, boxes=2), replace(EAST, boxes=2), SOUTH, WEST)
    with playing(Story(42, labs=labs, steps=50, has_cuts=False)) as player:
        player.play_until(lambda: player.step >= 12)
        cutting = Cutting(player, labs)
        request = cutting.ask("layout.max_model_share=0.7")
        for lab in labs[1:3]:
            cutting.consent(lab, request)
        player.play_until(lambda: hosts_in_last_run(player, "east") and player.step >= 25)
        assert all(len(job.machines) == 1 for job in player.jobs.values())
        player.strike(Strike("north", 0))
    assert ALL - {"north"} in trained_by(player)
    assert set(player.commits.values()) == {1}


def test_the_host_and_another_lab_get_further_nodes_when_the_training_is_cut_anew():
    with playing(Story(43, steps=50)) as player:
        player.play_until(lambda: player.step >= 12)
        for lab in UNEQUAL:
            player.world.machines[lab.name].nodes = lab.boxes
        cutting = Cutting(player, UNEQUAL, resized=[UNEQUAL[1]])
        request = cutting.ask("layout.max_model_share=0.85")
        for lab in UNEQUAL[1:3]:
            cutting.consent(lab, request)
    assert [len(hosts_in_last_run(player, lab.name)) for lab in UNEQUAL] == [2, 3, 0, 0]
    assert set(player.commits.values()) == {1}


def test_a_new_lab_checks_its_nodes_before_the_others_switch_to_a_cut_with_it(monkeypatch):
    hill = replace(WEST, name="hill", boxes=2)
    runs_at_checks = []
    with playing(Story(44, steps=40)) as player:
        world = player.world
        job_nodes = world.system.job_nodes

        def noted(local):
            runs_at_checks.append(labs_of(world.current.state.notice))
            return job_nodes(local)

        monkeypatch.setattr(world.system, "job_nodes", noted)
        player.play_until(lambda: player.step >= 12)
        cutting = Cutting(player, (*FOUR, hill))
        request = cutting.ask("layout.max_model_share=0.85")
        for lab in FOUR[1:3]:
            cutting.consent(lab, request)
    assert runs_at_checks[0] == ALL and "hill" in runs_at_checks[-1]
