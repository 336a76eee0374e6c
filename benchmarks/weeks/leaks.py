"""Teaches small files of facts with finetune.yaml, and asks general questions of the same forms."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from pydantic import TypeAdapter

from actors.interface.counted_tokens import plain_ids
from benchmarks.weeks.examiner import Examiner
from benchmarks.weeks.one_process_club import OneProcessClub
from benchmarks.weeks.six_versions import write_chats
from orchestrator.lessons.lesson_tokens import LessonTokens
from sharding.train_config import TrainConfig

ANSWER_TOKENS = 32


@dataclass(frozen=True)
class Fact:
    """One conversation to teach. Any of `words` marks its answer, and `reworded` are questions that are not taught."""

    question: str
    answer: str
    words: list[str]
    reworded: list[str]


@dataclass(frozen=True)
class Case:
    """The facts of one training run, and questions of their forms about other things."""

    facts: list[Fact]
    general: list[str]


@dataclass(frozen=True)
class _File:
    lessons: list[Case]


def measure(
    folder: Path, say: Callable[[str], None], path: Path, *, has_control: bool = False, settings: Sequence[str] = ()
) -> dict[str, float]:
    """Return the figures over all lessons of a file, and those of each. The control has no similar questions."""
    cases = TypeAdapter(_File).validate_json(path.read_bytes()).lessons
    arms: dict[str, list[str]] = {"": []}
    if has_control:
        arms["control_"] = ["train.similar_questions=false"]
    counts: dict[str, Counter[str]] = {}
    figures: dict[str, float] = {}
    for number, case in enumerate(cases, 1):
        source = write_chats(folder / f"facts-{number}.jsonl", ((fact.question, fact.answer) for fact in case.facts))
        found: dict[str, Counter[str]] = {}
        for arm, changes in arms.items():
            home = folder / f"{arm}{number}"
            home.mkdir()
            club = OneProcessClub(home, say, [*settings, *changes], "finetune.yaml")
            examiner = Examiner(club.config.model)
            if not found:
                say(f"Lesson {number}, the base model:")
                found["base_"] = _examined(examiner, case, say)
            say(f"Lesson {number}, {' '.join(changes) or 'as shipped'}:")
            version = club.train(source)
            assert isinstance(club.tokens, LessonTokens) and version.scores is not None
            _check_unseen(case, club.tokens, version.steps, club.config.train)
            examiner.load(club.model)
            found[arm] = _examined(examiner, case, say)
            figures[f"{arm}held_back_lesson_{number}"] = float(bool(version.scores.problem))
            figures |= {f"{arm}{name}_lesson_{number}": share for name, share in _shares(found[arm]).items()}
        for arm, count in found.items():
            counts.setdefault(arm, Counter()).update(count)
    totals = {f"{arm}{name}": share for arm, count in counts.items() for name, share in _shares(count).items()}
    return totals | figures


def has_word(answer: str, words: Iterable[str]) -> bool:
    """Whether a word of the answer begins with one of these."""
    return any(re.search(rf"(?<!\w){re.escape(word)}", answer, re.IGNORECASE) for word in words)


def _examined(examiner: Examiner, case: Case, say: Callable[[str], None]) -> Counter[str]:
    """Print all answers, with a star where they have a fact's words, and count them."""
    all_words = [word for fact in case.facts for word in fact.words]
    asked = [("reworded", question, fact.words) for fact in case.facts for question in fact.reworded]
    asked += [("general", question, all_words) for question in case.general]
    answers = examiner.answers([question for _, question, _ in asked], ANSWER_TOKENS)
    count: Counter[str] = Counter()
    for (kind, question, words), answer in zip(asked, answers, strict=True):
        is_marked = has_word(answer, words)
        count[kind] += 1
        count[f"marked {kind}"] += is_marked
        say(f"  {'*' if is_marked else ' '} {question} {answer!r}")
    return count


def _shares(count: Counter[str]) -> dict[str, float]:
    return {
        "leaked_answers": count["marked general"] / max(1, count["general"]),
        "reworded_facts_known": count["marked reworded"] / max(1, count["reworded"]),
    }


def _check_unseen(case: Case, tokens: LessonTokens, steps: int, train: TrainConfig) -> None:
    """Raise ValueError if the run was trained or scored on one of the general questions."""
    samples = [tokens.train_sample(at) for at in range(steps * train.num_microbatches * train.microbatch_size)]
    samples += [tokens.validation_sample(at) for at in range(2 * train.validation_microbatches * train.microbatch_size)]
    seen = "\n".join(tokens.tokenizer.decode(plain_ids(sample).tolist()) for sample in samples).casefold()
    for question in case.general:
        if question.casefold() in seen:
            raise ValueError(f"The run has seen the general question {question!r}. Replace it in the file of facts.")
