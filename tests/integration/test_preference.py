"""Preference tuning by whole participants with the real engine: beside TRL, under faults, and after a resume."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

import pytest

from actors.run_events.resuming import ReferenceChosen, ScoredPairsKept
from benchmarks.preference.pairs import write_pairs
from orchestrator.testing.real_engine import real_engine
from tests.integration.helpers import of_stage
from tests.integration.tuning import (
    LORA,
    in_one_process,
    losses,
    records,
    resolved,
    spec_of,
    trained,
    world_of,
    write_base,
)
from tests.sharding.support.engines import one_rank  # noqa: F401 (a fixture)
from tests.worlds.runtime.club import ClubWorld, club_spec

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]
DPO = "train.objective=dpo"
SCORING = 4
"""Steps for 12 pairs to train on and 3 held-out ones."""


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_base()
    write_pairs(Path("rows.jsonl"), 15)


def kill_after_work(world, stage, step):
    """Kill a replica that has counted a microbatch of a step, and start it again."""

    def busy():
        homes = of_stage(world, stage)
        return [
            one
            for one in homes
            if one.shards and one.shards.engine and {(step, 0), (step, 1)} & one.shards.engine.counted
        ]

    world.until(busy, 600, "work of the step")
    world.crash(home := busy()[0])
    world.restart(home)


@pytest.mark.filterwarnings("ignore::FutureWarning")
@pytest.mark.parametrize("settings", [LORA, ("optimizer.lr=2e-4",)], ids=["lora", "all weights"])
def test_losses_and_margins_are_those_of_trl_although_replicas_die_while_they_score_and_train(settings):
    from benchmarks.preference.peer import trl_steps

    config = resolved(DPO, "layout.replicas=2", "train.steps=5", *settings)
    with world_of(config) as world:
        kill_after_work(world, 1, 1)
        kill_after_work(world, 0, SCORING + 2)
        ours = records(world)
    theirs = trl_steps(config)
    assert [one.loss for one in ours[:SCORING]] == pytest.approx([math.log(2)] * SCORING)
    assert abs(theirs[-1]["loss"] - math.log(2)) > 500 * 2e-5, "far more than the tolerance"
    for one, other in zip(ours[SCORING + 1 : -1], theirs[1:], strict=True):  # the first margins are rounding errors
        assert {"loss": one.loss, **one.tally.figures()} == pytest.approx(other, abs=2e-5)
    assert ours[SCORING].validation_loss == pytest.approx(math.log(2), abs=1e-5)
    assert ours[-1].validation_tally.pairs == 3, "the fourth place of the validation is empty"
    assert sum(ours[0].boundary_bytes.values()) < 0.6 * sum(ours[SCORING + 1].boundary_bytes.values())


@pytest.mark.parametrize("commit", [2, 6], ids=["while it scores", "while it trains"])
def test_a_resume_keeps_the_reference(commit):
    whole = trained(resolved(DPO, *LORA, "checkpoint.url=kept", "checkpoint.interval=2", "checkpoint.keep_last=9"))
    again = resolved(DPO, *LORA, "checkpoint.resume=kept", f"checkpoint.resume_commit={commit}", "layout.replicas=2")
    assert losses(trained(again)) == pytest.approx(losses(whole[commit:]), abs=1e-5)


def test_a_longer_run_keeps_the_scored_pairs_and_other_pairs_get_the_checkpoint_as_their_reference():
    trained(resolved(DPO, *LORA, "checkpoint.url=kept", "train.steps=2"))
    longer = resolved(DPO, *LORA, "checkpoint.resume=kept", events=(events := []))
    assert ScoredPairsKept(8, 3) in events and longer.total_steps == 3 + 4
    write_pairs(Path("other.jsonl"), 5)
    steps = trained(resolved(DPO, *LORA, "checkpoint.resume=kept", "data.source=other.jsonl", events=events))
    assert ReferenceChosen(5) in events and [one.lr > 0 for one in steps] == [False, False, True, True, False]
    assert steps[2].loss == pytest.approx(math.log(2), abs=1e-5) and steps[3].loss < 0.68


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        (("model.lora_dropout=0.3", "layout.replicas=3", "consensus.check_share=1"), 1e-5),
        (("model.frozen=int8", "model.trained_tokens=[4]"), 1e-5),
        (("model.implementation=transformers", "model.lora_dropout=0.3", "model.trained_tokens=[4]"), 1e-5),
        (("codec.name=transform", "codec.ratio=5", "train.steps=2"), 0.05),
    ],
    ids=["dropout and checks", "frozen weights", "generic stage", "calibration"],
)
def test_the_mesh_computes_what_one_process_does(settings, error):
    config = resolved(DPO, *LORA, *settings)
    with world_of(config) as world:
        assert losses(records(world)) == pytest.approx(losses(in_one_process(config)), abs=error)
        assert not any(
            one.participant.context.checks.disputes or one.participant.context.decision.convicted for one in world.up()
        )


def test_scores_are_exact_where_rounds_of_local_steps_are_rounded():
    rounds = ("averaging.interval=2", "averaging.growth=0", "averaging.bits=4", "layout.replicas=2")
    steps = trained(resolved(DPO, *LORA, *rounds))[SCORING:]
    assert (steps[0].validation_loss, steps[0].loss) == pytest.approx([math.log(2)] * 2, abs=1e-5)
    assert [one.tally.pairs for one in steps] == [0, 8, 0, 8, 0]


def test_a_club_has_the_scores_in_its_sealed_checkpoint_after_a_power_cut():
    config, club = (
        resolved(DPO, *LORA, "train.on_stage_lost=rollback", "train.local_snapshot_interval=0"),
        club_spec(2, 4),
    )
    spec = replace(spec_of(config), run_id=club.run_id, mesh=club.mesh, checkpoint=replace(club.checkpoint, interval=5))
    spec = replace(spec, layout=replace(spec.layout, max_model_share=0.6))
    with ClubWorld(0, [1, 1], spec, compute_s=1.0, engine=real_engine, tokens=spec.tokens) as world:
        world.until(world.checkpoints, 600)
        for home in world.up():
            world.crash(home, machine=True)
        for home in world.homes.values():
            world.switch_on(home)
        assert losses(records(world)) == pytest.approx(losses(in_one_process(config)), abs=1e-5)
        assert world.newest.rollbacks
