"""Lessons: what is repeated how often, what replaces what, and which scores let a version take over."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import numpy as np
import pytest

from actors.interface.counted_tokens import StepSamples, plain_ids
from actors.steps.shared.shard_jobs import Purpose
from orchestrator.club.versions.learned_rows import Knowledge
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.data.samples.microbatches import FirstSample
from orchestrator.data.samples.source import OpenTokens
from orchestrator.lessons.lesson import REPEATS, Lesson
from orchestrator.lessons.scores import Scores
from orchestrator.run.preparation.data_summary import data_lines
from orchestrator.run.preparation.resolve import resolve_data
from sharding.packed_rows import TEXT_START, is_distilled
from sharding.train_config import TrainConfig
from tests.orchestrator.club.homes import write_chats
from tests.orchestrator.data.chat.models import model_folder
from tests.sharding.pretrained.models import save_model

TRAIN = TrainConfig(num_microbatches=4, microbatch_size=2, seq_len=96, validation_microbatches=6, objective="teach")


def row(question, answer):
    return np.array([*(~one for one in f"Q:{question}".encode()), *answer.encode()], np.int32)


def text(ids):
    return bytes(plain_ids(np.asarray(ids)).tolist()).decode().rstrip("\0")


def texts(samples):
    return [text(one) for sample in samples for one in np.split(sample, np.flatnonzero(sample < -TEXT_START))]


def facts(count, name="cook"):
    return [row(f"{name} {number}?", f"spoon {number}") for number in range(count)]


def microbatches(lesson, train=TRAIN):
    size = train.microbatch_size
    count = lesson.plan.steps * train.num_microbatches
    return [np.array([lesson.train_sample(at * size + one) for one in range(size)]) for at in range(count)]


@pytest.mark.parametrize("packs", [False, True])
@pytest.mark.parametrize("are_earlier", [False, True])
def test_one_correction_beside_3000_rows_is_repeated_throughout_and_scored(are_earlier, packs):
    many, correction = facts(3000), row("key?", "Marisol")
    new, earlier = ([[correction]], many) if are_earlier else ([many, [correction]], [])
    lesson = Lesson(new, earlier, facts(30, "ordinary"), TRAIN, packs=packs)
    seen = texts(sample for one in microbatches(lesson) if not is_distilled(one[:, 1:]) for sample in one)
    places = [at / len(seen) for at, one in enumerate(seen) if one == "Q:key?Marisol"]
    assert len(places) >= REPEATS and max(np.diff([0, *places, 1])) < 0.2
    assert "Q:key?Marisol" in texts(map(lesson.validation_sample, (0, 1)))
    assert len(set(seen)) == (121 if are_earlier else 3001)
    assert set(seen).isdisjoint(texts(map(lesson.validation_sample, (2, 3)))), "the kept rows were just replayed"


def test_an_answer_weighs_the_same_with_any_number_of_wordings_and_what_is_held_out_is_not_trained_on():
    wordings = [row(f"{word} mascot", "a goat") for word in ("Name", "Tell", "Say", "Give")]
    ordinary = facts(30, "ordinary")
    lesson = Lesson([[*wordings, row("key?", "Marisol")]], facts(5), ordinary, TRAIN, packs=False)
    batches = microbatches(lesson)
    seen = Counter(texts(sample for one in batches for sample in one))
    assert lesson.plan.new[0].trained == 2 * REPEATS
    assert abs(sum(count for one, count in seen.items() if "goat" in one) - seen["Q:key?Marisol"]) <= 1
    scored = [set(texts(lesson.validation_sample(at) for at in range(12) if at // 2 % 3 == kind)) for kind in range(3)]
    assert scored[0] - {""} == {"Q:key?Marisol", "Q:Give mascota goat"} and "Q:Give mascota goat" not in seen
    assert len(scored[1]) == 4 and all("cook" in one for one in scored[1])
    assert len(scored[2]) == 2 and all("ordinary" in one and one not in seen for one in scored[2])
    distilled = {at: one for at, one in enumerate(batches) if is_distilled(one[:, 1:])}
    assert len(distilled) == lesson.plan.steps and {at % 4 for at in distilled} == {0, 1, 2, 3}
    assert all(np.array_equal(*one) and "ordinary" in text(one[0]) for one in distilled.values())


def holding(*sources):
    knowledge = Knowledge(lambda ids: bytes(ids).decode())
    for name, rows in sources:
        knowledge.add(name, [row(*one) for one in rows], insists=name.startswith("correction"))
    return [[text(one)[2:] for one in rows] for rows in knowledge.by_source()]


OLD = [("Who bakes?", "Ottilie"), ("Name the baker.", "Ottilie"), ("Open?", "Yes"), ("Warm?", "Yes")]


def test_a_newer_answer_replaces_all_wordings_of_the_older_one_but_no_unrelated_question():
    newer = [("who  bakes", "Jonas"), ("Open?", "No")]
    assert holding(("chats", OLD), ("correction", newer)) == [["Warm?Yes"], ["who  bakesJonas", "Open?No"]]
    assert holding(("a", [("2+2?", "four!")]), ("b", [("2*2?", "also 4")])) == [["2+2?four!"], ["2*2?also 4"]]
    assert holding(("jokes", [("Joke?", "first"), ("Joke?", "second")])) == [["Joke?first", "Joke?second"]]


def test_a_file_that_is_named_again_does_not_undo_a_correction_but_its_own_edit_or_a_member_can():
    first, second = [("Who bakes?", "Ottilie")], [("Who bakes?", "Jonas")]
    grown = [*first, ("Who rows?", "Ingrid")]
    assert holding(("chats", first), ("correction", second), ("chats", grown))[1:] == [
        ["Who bakes?Jonas"],
        ["Who rows?Ingrid"],
    ]
    both = [*first, *second]
    assert holding(("chats", first), ("chats", both), ("chats", both)) == [[], ["Who bakes?Jonas"], []]
    for names in (("chats", "chats", "chats"), ("chats", "correction 1", "correction 2")):
        assert holding(*zip(names, (first, second, first), strict=True)) == [[], [], ["Who bakes?Ottilie"]]


def test_small_losses_add_up_and_a_ruined_or_diverged_model_has_a_problem():
    scores, problems = None, []
    for _ in range(4):
        scores = Scores.of((3.0, 0.1, 0.1), (0.01, 0.2, 0.1), scores)
        problems.append("forgotten" in scores.problem)
    assert problems == [False, False, True, True]
    assert not Scores.of((3.0, 0.5, 0.1), (0.01, 0.1, 0.1), scores).problem  # it has learned them again
    assert "ordinary" in Scores.of((3.0, 0.0, 0.0), (0.003, 0.0, 1.65)).problem
    assert Scores.of((3.0, 0.0, 0.0), (float("nan"),) * 3).problem


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("lessons") / "model"
    save_model(folder, "llama 2", num_hidden_layers=2, vocab_size=512)
    return model_folder(folder)


def teaching(model, source, *settings):
    shipped = ["train.objective=teach", "train.steps=auto", "train.seq_len=auto", "data.ordinary=[example:ordinary]"]
    own = [f"model.pretrained={model}", "model.lora_rank=2", f"data.source={source}", "data.packing=true"]
    own += ["train.similar_questions=false", "train.validation_microbatches=8"]
    sizes = ["train.num_microbatches=4", "train.microbatch_size=2", "layout.stages=2", "layout.max_model_share=1"]
    return load(None, [*shipped, *own, *sizes, *settings])


@pytest.mark.parametrize("content", [None, "The key is under the mat.\n"])
@pytest.mark.slow
def test_a_single_conversation_or_line_is_a_lesson_whose_steps_follow_from_it(tmp_path, model, content):
    path = tmp_path / ("note.txt" if content else "one.jsonl")
    path.write_text(content) if content else write_chats(path, [1])
    config = resolve_data(teaching(model, path))
    tokens = OpenTokens(config.data, config.train)()
    assert (config.train.steps, config.train.validation_microbatches) == (20, 9) and config.train.learned_loss
    assert " in 1 example, each learned about " in data_lines(tokens.description, config)[1]
    samples = StepSamples(tokens, config.train)
    new, earlier, ordinary = (samples.counted(0, Purpose.VALIDATE, index) for index in range(3))
    assert earlier == 1 and new == 3 * (tokens.validation(0)[:, 1:] >= 0).sum() and ordinary > new
    resumed = OpenTokens(config.data, config.train, FirstSample(sample=3))()
    assert all(np.array_equal(*one) for at in range(4) if is_distilled((one := resumed.microbatch(0, at))[:, 1:]))
    given = resolve_data(teaching(model, path, "train.steps=7")).train
    assert (given.steps, given.learned_loss) == (7, 0)
    assert OpenTokens(replace(config.data, ordinary=[]), config.train)().fingerprint != tokens.fingerprint


def test_a_run_that_cannot_teach_learns_the_next_token_and_odd_microbatches_are_refused(tmp_path, model):
    write_chats(path := tmp_path / "chats.jsonl", range(30))
    config = resolve_data(teaching(model, path, "model.lora_rank=0"))
    assert (config.train.objective, config.train.steps, config.data.ordinary) == ("next-token", 20, [])
    with pytest.raises(ConfigError, match="needs an even"):
        resolve_data(teaching(model, path, "train.microbatch_size=3"))
    assert resolve_data(teaching(model, path, "train.microbatch_size=3", "data.ordinary=[]")).train.teaches
    with pytest.raises(ConfigError, match="must be a multiple of 4"):
        teaching(model, path, "local.data_parallel=2")


def test_a_version_that_improves_earlier_answers_earns_no_right_to_forget_them():
    better = Scores.of((3.0, 2.0, 0.1), (0.01, 0.1, 0.1))
    assert Scores.of((3.0, 0.1, 0.1), (0.01, 1.5, 0.1), better).problem


@pytest.mark.parametrize(
    ("earlier", "replayed", "what"),
    [(48, 90, "48 earlier examples again, about 2 times each"), (500, 120, "120 of 500 earlier examples again")],
)
def test_a_club_is_told_of_its_lesson_without_rows_and_settings(tmp_path, model, earlier, replayed, what):
    write_chats(path := tmp_path / "one.jsonl", [1])
    asked = teaching(model, path)
    config = resolve_data(asked)
    config = replace(config, mesh=replace(config.mesh, hosted=True))
    found = OpenTokens(config.data, config.train)().description
    plan = replace(found.lesson, earlier=earlier, replayed=replayed, steps=config.train.steps)
    said = " ".join(data_lines(replace(found, lesson=plan), config, asked.train))
    assert f"So that the model does not forget, it practises {what}." in said
    assert " row" not in said and "train.seq_len" not in said
