"""A repeated question is varied, but keeps its key words and its answer, and never becomes another answer's."""

import json

import numpy as np
import pytest

from actors.interface.counted_tokens import loss_scale, plain_ids
from actors.steps.shared.shard_jobs import Purpose
from orchestrator.data.tokens.tokenizer import ByteTokenizer
from orchestrator.environment.installation.run_configs import ORDINARY
from orchestrator.lessons.lesson import Lesson
from orchestrator.lessons.question_noise import QuestionNoise
from orchestrator.lessons.rows import answer_of
from sharding.packed_rows import is_distilled
from tests.orchestrator.lessons.test_lessons import TRAIN, microbatches, texts


def row(question, answer):
    return np.array([*(~one for one in f"<u>{question}<a>".encode()), *answer.encode()], np.int32)


def question_of(row):
    return bytes(plain_ids(row).tolist()).decode().removeprefix("<u>").partition("<a>")[0]


SHIPPED = [
    row(*(turn["content"] for turn in json.loads(line)["messages"])) for line in ORDINARY.read_text().splitlines()
]
DUTY = row("Tell me the duty of latecomers.", "cups")


def variants(taught, ordinary=SHIPPED):
    noise = QuestionNoise(ByteTokenizer(), ordinary, taught)
    return [noise.varied(taught[0], number) for number in range(20)]


def test_variants_differ_and_keep_the_key_words_and_the_answer():
    found = variants([DUTY])
    questions = list(map(question_of, found))
    assert len(set(questions)) > 15 and questions == list(map(question_of, variants([DUTY])))
    assert all("duty" in one and "latecomers" in one for one in questions)
    assert {answer_of(one) for one in found} == {answer_of(DUTY)}


@pytest.mark.parametrize(
    "taught",
    [
        [row("When is the party?", "Friday"), row("Where is the party?", "Here")],
        [row("What is 10 minus 3?", "seven")],
        [row("Ann left. Who stayed?", "Bo")],
        [row("Who is it " + "really " * 14 + "?", "Bo")],
        [row("What is the?", "a word")],
        [np.concatenate([row("Who bakes?", "Bo"), row("Who rows?", "Cy")])],
        [np.frombuffer(b"The key is under the mat.", np.uint8).astype(np.int32)],
    ],
)
def test_what_is_ambiguous_or_no_short_plain_question_stays(taught):
    assert all(one is taught[0] for one in variants(taught))


@pytest.mark.parametrize("count", [0, 1, 10])
def test_without_enough_ordinary_questions_nothing_is_varied(count):
    assert all(one is DUTY for one in variants([DUTY], SHIPPED[:count]))


def lesson_of(new):
    short = [one for one in SHIPPED if len(one) <= TRAIN.seq_len]
    return Lesson([[new]], [], short, TRAIN, packs=False, vary=QuestionNoise(ByteTokenizer(), short, [new]).varied)


def test_half_of_the_repeats_stay_as_they_were_written():
    seen = texts(sample for one in microbatches(lesson_of(DUTY)) if not is_distilled(one[:, 1:]) for sample in one)
    assert len(seen) == 30 and seen.count("<u>Tell me the duty of latecomers.<a>cups") == 15


def test_another_lesson_has_other_ordinary_rows_whose_divergence_counts_double_in_training():
    first, second = (microbatches(lesson_of(one)) for one in (DUTY, row("Who bakes?", "Bo")))
    assert texts(first[0]) != texts(second[0])
    distilled, taught = first[0][:, 1:], first[1][:, 1:]
    assert loss_scale(TRAIN, Purpose.TRAIN, distilled, 50) == 2 * loss_scale(TRAIN, Purpose.TRAIN, taught, 50)
    assert loss_scale(TRAIN, Purpose.VALIDATE, distilled, 50) == loss_scale(TRAIN, Purpose.VALIDATE, taught, 50)
