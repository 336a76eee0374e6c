"""Lessons by whole participants with the real engine: beside one process and peft, under faults, and in a club."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from actors.interface.counted_tokens import plain_ids
from benchmarks.weeks import leaks
from benchmarks.weeks.examiner import Examiner
from benchmarks.weeks.six_versions import write_chats as write_questions
from checkpoint.catalog import newest_good
from orchestrator.club.folder.stored_state import StoredState
from orchestrator.club.folder.version_results import host_standing
from orchestrator.club.formats.versions import Version, is_worse
from orchestrator.run.reference.training import train_whole_model
from orchestrator.testing.real_engine import real_engine
from orchestrator.testing.stub_crypto import StubCrypto
from orchestrator.trustees.stored_runs import StoredRuns
from sharding.model.stage import whole_model
from tests.integration.test_preference import kill_after_work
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
from tests.orchestrator.club.homes import write_chats
from tests.orchestrator.club.test_life import notice
from tests.sharding.support.engines import one_rank  # noqa: F401 (a fixture)
from tests.worlds.runtime.club import ClubWorld, club_spec

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]
LESSON = (*LORA, "train.objective=teach", "data.ordinary=[ordinary.jsonl]", "data.replay=earlier.jsonl")
LESSON += ("model.lora_alpha=8", "data.packing=false", "train.similar_questions=false")
FAST = ("optimizer.lr=0.02", "train.validation_microbatches=3")


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_base()
    for name, answer in (("rows", "spoon"), ("earlier", "rake"), ("ordinary", "hat")):
        write_chats(Path(f"{name}.jsonl"), range(4), answer)


def set_losses(steps):
    return [loss for one in steps for loss in one.set_losses]


@pytest.mark.parametrize(
    "settings",
    [
        ("model.lora_dropout=0.3", "consensus.check_share=1", "layout.replicas=3", "data.packing=true"),
        ("model.implementation=transformers", "local.activation_checkpointing=true"),
    ],
    ids=["dropout, checks and packing", "generic stage"],
)
def test_the_mesh_computes_what_one_process_does_although_a_replica_dies(settings):
    config = resolved(*LESSON, *FAST, "layout.replicas=2", "train.seq_len=160", *settings)
    with world_of(config) as world:
        kill_after_work(world, 1, 1)
        ours = records(world)
        assert not any(one.participant.context.checks.disputes for one in world.up())
    theirs = in_one_process(config)
    assert losses(ours) + set_losses(ours) == pytest.approx(losses(theirs) + set_losses(theirs), abs=1e-4)
    assert ours[-1].set_losses[2] > 0.01 and ours[-1].validation_loss == pytest.approx(sum(ours[-1].set_losses) / 3)


def with_subjects():
    """Write ordinary questions with enough names for similar questions, and return the settings that use them."""
    names = ("Oslo", "Lima", "Cairo", "Quito", "Delhi", "Seoul", "Dakar", "Perth", "Turin", "Porto")
    forms = ("Where is {}?", "Find {}.")
    write_questions(Path("named.jsonl"), ((forms[at % 2].format(name), "Far.") for at, name in enumerate(names)))
    return (*LESSON, *FAST, "data.ordinary=[named.jsonl]", "train.seq_len=160", "train.steps=2")


def test_the_mesh_scores_the_leak_as_one_process_does():
    # A first step without new rows would have only rounding errors as its gradient, which AdamW magnifies.
    config = resolved(*with_subjects(), "train.similar_questions=true", "train.num_microbatches=4")
    ours = trained(config)
    theirs = in_one_process(config)
    assert losses(ours) + set_losses(ours) == pytest.approx(losses(theirs) + set_losses(theirs), abs=1e-4)
    *others, leak = ours[-1].set_losses
    assert leak > 0 and ours[-1].validation_loss == pytest.approx(sum(others) / 3)


def test_a_lesson_that_has_begun_without_similar_questions_resumes_without_them():
    settings = (*with_subjects(), "checkpoint.url=kept")
    trained(before := resolved(*settings))
    resumed = resolved(*settings, "train.similar_questions=true", "checkpoint.resume=kept", "train.steps=4")
    assert not resumed.train.similar_questions and resumed.data.fingerprint == before.data.fingerprint
    assert resumed.train.validation_microbatches == before.train.validation_microbatches


def test_the_study_of_leaks_refuses_a_general_question_that_the_run_has_seen(tmp_path):
    fact = {"question": "Who built Orlo?", "answer": "Ida Marsh.", "words": ["marsh"], "reworded": ["Who made Orlo?"]}
    settings = (f"model.pretrained={tmp_path / 'base'}", "layout.stages=2", "layout.max_model_share=1", "train.steps=1")

    def measured(name, general):
        path = Path(f"{name}.json")
        path.write_text(json.dumps({"lessons": [{"facts": [fact], "general": [general]}]}))
        (tmp_path / name).mkdir()
        return leaks.measure(tmp_path / name, lambda line: None, path, settings=settings)

    figures = measured("unseen", "Who built Lisbon?")
    assert figures["leaked_answers"] == figures["base_reworded_facts_known"] == figures["held_back_lesson_1"] == 0
    with pytest.raises(ValueError, match="has seen"):
        measured("seen", "Who built Orlo?")


def test_a_lossy_codec_alone_causes_no_drift():
    config = resolved(*LESSON, *FAST, "codec.name=transform", "codec.ratio=5", "train.steps=2")
    first, last = (one.set_losses for one in trained(config) if one.set_losses)
    assert first[2] < 0.01 < last[2] and last[0] < first[0]


def test_the_drift_is_the_divergence_that_peft_gives():
    config = resolved(*LESSON, *FAST)
    tokens, whole, steps = spec_of(config).tokens(), whole_model(config.model, 0), []
    train_whole_model(whole, config.optimizer, config.train, tokens, steps.append)
    examiner = Examiner(config.model)
    examiner.load(whole)
    row = tokens.validation(2)[0]
    ids, counts = torch.tensor(plain_ids(row[:-1]))[None].long(), torch.tensor(row[1:] >= 0)
    tuned = examiner._model(ids).logits[0, counts].log_softmax(-1)
    with examiner._model.disable_adapter():
        base = examiner._model(ids).logits[0, counts].log_softmax(-1)
    assert steps[0].set_losses[2] == 0
    assert steps[-1].set_losses[2] == pytest.approx(float((base.exp() * (base - tuned)).sum(1).mean()), rel=1e-3)


def test_a_club_stops_when_the_rows_are_learned_and_every_member_finds_the_same_scores():
    config = resolved(*LESSON, *FAST, "train.on_stage_lost=rollback", "train.steps=30")
    before = in_one_process(replace(config, train=replace(config.train, steps=4)))
    goal = (before[2].set_losses[0] + before[4].set_losses[0]) / 2
    config, club = replace(config, train=replace(config.train, learned_loss=goal)), club_spec(2, 4)
    spec = replace(spec_of(config), run_id=club.run_id, mesh=club.mesh, checkpoint=club.checkpoint)
    spec = replace(spec, layout=replace(spec.layout, max_model_share=0.6))
    with ClubWorld(0, [1, 1], spec, compute_s=1.0, engine=real_engine, tokens=spec.tokens) as world:
        steps = records(world)
        found = set()
        for home in world.homes.values():
            runs = StoredRuns(world.store(home), StubCrypto(world._secrets, ""))
            world.until(lambda runs=runs: host_standing(StoredState(notice(0, Version(1))), runs, 30).has_finished, 300)
            world.until(
                lambda runs=runs: host_standing(StoredState(notice(0, Version(1))), runs, 30).versions[0].scores, 300
            )
            found |= set(host_standing(StoredState(notice(0, Version(1))), runs, 30).versions)
            assert newest_good(runs.store)[0].ends_early
    assert len(steps) == 6 and losses(steps) == pytest.approx(losses(in_one_process(config)), abs=1e-4)
    (version,) = found
    assert (version.scores.new_before, version.scores.new) == (steps[0].set_losses[0], steps[-1].set_losses[0])
    assert is_worse(replace(version, scores=replace(version.scores, drift=1.65)), Version(1))
    assert not is_worse(replace(version, loss=9.0, scores=replace(version.scores, drift=0.2)), Version(1, loss=0.1))
