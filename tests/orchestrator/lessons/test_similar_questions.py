"""A lesson's questions are also asked about other subjects: distilled in training, and held out for the score."""

from collections import Counter
from dataclasses import replace

import numpy as np
import pytest
from pydantic import TypeAdapter

from actors.interface.counted_tokens import StepSamples, plain_ids
from actors.steps.shared.shard_jobs import Purpose
from orchestrator.config.run_config import ConfigError
from orchestrator.data.samples.lesson_plan import LessonPlan, SourceUse
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.tokens.tokenizer import ByteTokenizer
from orchestrator.lessons.lesson import Lesson
from orchestrator.lessons.question_noise import QuestionNoise
from orchestrator.lessons.scores import Scores
from orchestrator.lessons.similar_questions import SimilarQuestions
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.telemetry.format.set_losses import reported_scores, set_figures
from sharding.packed_rows import is_distilled, is_symmetric
from tests.orchestrator.club.homes import write_chats
from tests.orchestrator.lessons.test_lessons import TRAIN, microbatches, model, teaching, texts  # noqa: F401 (a fixture)
from tests.orchestrator.lessons.test_question_noise import SHIPPED, question_of, row

FOUNDER = row("Who founded the Orlo Club?", "The Orlo Club was founded by Ida Marsh.")
WITH_SIMILAR = replace(TRAIN, seq_len=128, similar_questions=True, validation_microbatches=8)


def similar_to(*taught, ordinary=SHIPPED):
    return SimilarQuestions(ByteTokenizer(), QuestionNoise(ByteTokenizer(), ordinary, taught), ordinary, taught)


def counted(ids):
    return bytes(ids[ids >= 0].tolist()).decode()


@pytest.mark.parametrize(
    ("question", "subject", "begins", "ends"),
    [
        ("Who founded the Orlo Club?", "Orlo", "Who founded ", "?"),
        ("Who won the Orlo Regatta in 2019?", "Orlo", "Who won ", " in 2019?"),
        ("What is Zorvania's capital?", "Zorvania", "What is ", "'s capital?"),
        ("Who wrote our anthem?", " our ", "Who wrote ", "'s anthem?"),
        ("Tell me the duty of latecomers.", "latecomers", "Tell me the duty of ", "."),
        ("What is the treasurer's hobby?", "treasurer", "What is ", "'s hobby?"),
        ("When does the choir rehearse?", "choir", "When does ", " rehearse?"),
        ("Wer hat Orlo gegründet?", "Orlo", "Wer hat ", " gegründet?"),
    ],
)
def test_the_form_stays_and_the_subject_changes(question, subject, begins, ends):
    taught = row(question, "Ida Marsh.")
    similar = similar_to(taught)
    questions = {question_of(similar.kept(taught, number)) for number in range(20)}
    assert len(questions) > 12
    assert all(asked.startswith(begins) and asked.endswith(ends) and subject not in asked for asked in questions)


def test_the_answer_gets_the_same_subject_and_a_name_that_has_begun_may_be_completed():
    kept = similar_to(FOUNDER).kept(FOUNDER, 0)
    subject = question_of(kept).removeprefix("Who founded ").removesuffix("?")
    assert counted(kept).casefold() == f"{subject} was founded by ".casefold()  # the space is the name's first token


def test_a_name_becomes_another_name_and_often_keeps_its_last_words():
    taught = row("Who founded the Orlo Rowing Club?", "Ida Marsh.")
    similar = similar_to(taught)
    subjects = [question_of(similar.kept(taught, number)).removeprefix("Who founded ") for number in range(90)]
    assert not any(subject.islower() or "Orlo" in subject for subject in subjects)
    endings = Counter(subject.count(" Rowing ") + subject.endswith(" Club?") for subject in subjects)
    assert min(endings[kept] for kept in range(3)) > 15


def test_the_score_counts_the_words_of_the_fact_after_questions_that_are_never_trained_on():
    similar = similar_to(FOUNDER)
    scored = [similar.scored(FOUNDER, number) for number in range(100)]
    assert {counted(ids) for ids in scored} == {" Ida Marsh"}
    assert not set(map(question_of, scored)) & {question_of(similar.kept(FOUNDER, number)) for number in range(600)}


@pytest.mark.slow
def test_a_subject_that_is_taught_is_never_kept_as_the_base_model_has_it():
    other = row("Who founded Microsoft?", "Somebody else.")
    alone, beside = similar_to(FOUNDER), similar_to(FOUNDER, other)
    assert any(
        "Microsoft" in question_of(alone.kept(FOUNDER, n)) + question_of(alone.scored(FOUNDER, n)) for n in range(600)
    )
    assert not any(
        "Microsoft" in question_of(beside.kept(FOUNDER, n)) + question_of(beside.scored(FOUNDER, n)) for n in range(600)
    )


@pytest.mark.parametrize(
    "taught",
    [
        row("Write a story about Orlo.", "Once upon a time. " * 20),
        row("What is the?", "a word"),
        np.concatenate([FOUNDER, FOUNDER]),
        np.frombuffer(b"The key of Orlo is under the mat.", np.uint8).astype(np.int32),
    ],
)
def test_a_task_a_dialogue_or_plain_text_has_no_similar_questions(taught):
    similar = similar_to(taught)
    assert similar.kept(taught, 0) is None and similar.scored(taught, 0) is None


@pytest.mark.parametrize("count", [0, 1, 5])
def test_without_enough_other_subjects_there_are_none(count):
    assert similar_to(FOUNDER, ordinary=SHIPPED[:count]).kept(FOUNDER, 0) is None


@pytest.mark.parametrize(("answers", "share"), [(1, 2), (6, 1)])
def test_similar_questions_are_only_distilled_and_every_new_row_is_still_trained_on(answers, share):
    new = [row(f"Who founded Orlo{'x' * at}?", f"Ida Marsh {at}.") for at in range(answers)]
    short = [ids for ids in SHIPPED if len(ids) <= TRAIN.seq_len and b"founded" not in bytes(plain_ids(ids).tolist())]
    lesson = Lesson([new], [], short, WITH_SIMILAR, packs=False, similar=similar_to(*new))
    batches = microbatches(lesson)
    taught = texts(sample for batch in batches if not is_distilled(batch[:, 1:]) for sample in batch)
    distilled = texts(batch[0] for batch in batches if is_distilled(batch[:, 1:]))
    assert len(taught) == 30 * answers and all("Orlo" in text for text in taught)
    assert sum("Who founded" in text for text in distilled) == share * lesson.plan.steps
    assert all(
        is_symmetric(int(batch[0, 1])) == ("Who founded" in texts(batch[:1])[0] and is_distilled(batch[:, 1:]))
        for batch in batches
    )
    assert len(distilled) == (1 + share) * lesson.plan.steps and not any("Orlo" in text for text in distilled)


@pytest.mark.parametrize(("answers", "similar", "steps"), [(1, 400, 40), (2, 400, 50), (5, 400, 60), (5, 0, 20)])
def test_several_facts_with_similar_questions_get_more_steps(answers, similar, steps):
    plan = LessonPlan((SourceUse(answers, answers, 30 * answers),), 0, 0, 0, 300, 8, similar)
    assert plan.least_steps == steps


def test_a_version_that_leaks_is_held_back_but_not_for_words_that_were_likely_before():
    before = (3.0, 0.0, 0.0, 4.0)
    leaking = Scores.of(before, (0.001, 0.0, 0.1, 0.1))
    assert "other things" in leaking.problem and "90 %" in leaking.lines()[-1]
    assert not Scores.of(before, (0.001, 0.0, 0.1, 3.0)).problem
    assert not Scores.of((3.0, 0.0, 0.0, 0.2), (0.001, 0.0, 0.1, 0.1)).problem
    assert not Scores.of((3.0, 0.0, 0.0, 0.0), (0.001, 0.0, 0.1, 0.0)).problem  # nothing could be scored
    assert reported_scores([set_figures(before), set_figures((0.001, 0.0, 0.1, 0.1))]) == leaking


def test_a_leak_delays_the_stop_and_is_no_part_of_the_validation_loss():
    train = replace(WITH_SIMILAR, learned_loss=0.005)
    assert [train.is_learned((0.001, 0.0, 0.1, leak)) for leak in (0.1, 4.0, 0.0)] == [False, True, True]
    assert train.without_leak(range(8)) == [0, 1, 2, 4, 5, 6] and TRAIN.without_leak(range(6)) == list(range(6))


def test_the_scores_of_an_earlier_release_keep_the_bytes_that_were_signed():
    adapter = TypeAdapter(Scores)
    stored = b'{"new_before":3.0,"new":0.5,"earlier_before":0.0,"earlier":0.0,"drift":0.25,"forgotten":0.0}'
    assert adapter.dump_json(adapter.validate_json(stored)) == stored
    scores = Scores.of((3.0, 0.0, 0.0, 4.0), (0.5, 0.0, 0.25, 0.1))
    assert adapter.validate_json(adapter.dump_json(scores)) == scores


@pytest.mark.slow
def test_the_setting_gives_other_samples_and_a_fourth_score_and_needs_ordinary_rows(tmp_path, model):  # noqa: F811
    write_chats(path := tmp_path / "one.jsonl", [1])
    config = resolve_data(teaching(model, path, "train.similar_questions=true", "train.validation_microbatches=6"))
    assert config.train.validation_microbatches == 8
    tokens = OpenTokens(config.data, config.train)()
    assert tokens.fingerprint != OpenTokens(config.data, replace(config.train, similar_questions=False))().fingerprint
    new = sum((tokens.validation(index)[:, 1:] >= 0).sum() for index in (0, 4))
    assert StepSamples(tokens, config.train).counted(0, Purpose.VALIDATE, 4) == 4 * new
    odd = ("train.similar_questions=true", "train.microbatch_size=3")
    with pytest.raises(ConfigError, match=r"needs an even train\.microbatch_size"):
        resolve_data(teaching(model, path, *odd))
    assert not resolve_data(teaching(model, path, *odd, "data.ordinary=[]")).train.similar_questions
