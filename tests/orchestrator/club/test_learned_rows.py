"""A club's next version replays what its ancestors have learned, but nothing that was withdrawn or corrected."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from actors.interface.counted_tokens import plain_ids
from orchestrator.club.formats.versions import Source, Version
from orchestrator.club.versions.learned_rows import _learned, with_replay
from orchestrator.club.versions.version_data import empty_data_folder
from orchestrator.config.loading import config_hash
from orchestrator.data.config import NO_CORPUS
from orchestrator.data.samples.microbatches import FirstSample
from orchestrator.data.samples.source import OpenTokens, tokens_opener
from orchestrator.lessons.rows import answer_start, rows_of
from tests.orchestrator.club.homes import Machines, write_chats
from tests.orchestrator.lessons.test_lessons import model, teaching  # noqa: F401 (a fixture)

LESSON = ("train.objective=teach", "train.steps=auto", "train.similar_questions=false")


def answers(config):
    """Return the new answers and the replayed ones, without their common words."""
    corpora = OpenTokens(config.data, config.train).corpora(lambda: None)
    found = [
        {corpus.tokenizer.decode(plain_ids(row[answer_start(row) :]).tolist()).strip() for row in rows_of(corpus)}
        for corpus in corpora
    ]
    short = [{one.removeprefix("The cook ").replace(" has a", "").rstrip(".") for one in some} for some in found]
    return set().union(*short[: len(config.data.mix)]), short[-1] if config.data.replay else set()


def test_versions_replay_their_ancestors_without_their_files(tmp_path, model):  # noqa: F811
    versions, said = [], []

    def train(parent, own, *contributed):
        sources = (Source("Olga", own, 1), *(Source("Ada", one, 1, one) for one in contributed))
        versions.append(Version(len(versions) + 1, parent=parent, sources=sources))
        mix = json.dumps([{"source": str(tmp_path / f"{one}.jsonl")} for one in (own, *contributed)])
        kept = empty_data_folder(tmp_path, len(versions))
        config = teaching(model, "stdlib", f"data.mix={mix}")
        return answers(with_replay(config, versions, tmp_path, kept, said.append))

    write_chats(tmp_path / "first.jsonl", [1, 2])
    assert train(0, "first") == ({"1 spoon", "2 spoon"}, set())
    (tmp_path / "first.jsonl").unlink()
    write_chats(tmp_path / "second.jsonl", [3])
    write_chats(tmp_path / "fixes.jsonl", [2, 4], "ladle")
    assert train(1, "second", "fixes") == ({"3 spoon", "2 ladle", "4 ladle"}, {"1 spoon"})
    assert said == ["fixes.jsonl replaces the answer of 1 earlier example."]
    write_chats(tmp_path / "second.jsonl", [5])
    assert train(2, "second", "fixes") == ({"5 spoon"}, {"1 spoon", "3 spoon", "2 ladle", "4 ladle"})
    assert train(3, "second") == ({"3 spoon", "5 spoon"}, {"1 spoon", "2 spoon", "3 spoon", "5 spoon"})  # withdrawn
    assert train(1, "second") == ({"3 spoon", "5 spoon"}, {"1 spoon", "2 spoon"})
    assert "fixes" not in np.load(tmp_path / "training.data" / "learned" / "v2.npz")["names"]
    write_chats(tmp_path / "third.jsonl", [2, 4], "fork")
    assert train(1, "third", "fixes")[0] == {"2 ladle", "4 ladle"}
    assert train(6, "third", "fixes") == ({"2 ladle", "4 ladle"}, {"1 spoon", "2 ladle", "4 ladle"})
    (tmp_path / "training.data" / "learned" / "v1.npz").write_bytes(b"PK damaged")
    assert train(1, "second")[1] == set() and "not replayed" in said[-1]


def test_the_stored_rows_of_format_1_open():
    found = _learned(Version(1), Path(__file__).with_name("learned_1"), {"abcd-efgh"}, pytest.fail)
    assert [(one.name, one.is_contributed, [row.tolist() for row in one.rows]) for one in found] == [
        ("/home/olga/chats.jsonl", False, [[~1, ~2, 3], [~4, 5]]),
        ("abcd-efgh", True, [[6, 7]]),
    ]


@pytest.mark.connected
@pytest.mark.slow
def test_a_released_club_learns_one_choice_between_two_answers_and_its_members_get_the_same_lesson(finished, capsys):
    turns = {"prompt": "Cook 3?", "chosen": "The cook 3 has a ladle.", "rejected": "No."}
    row = {name: [{"role": "user" if name == "prompt" else "assistant", "content": one}] for name, one in turns.items()}
    (finished.at("Olga") / "pairs.jsonl").write_text(json.dumps(row) + "\n")
    finished.run(capsys, "contribute", "pairs.jsonl")
    config, (notice, _) = finished.gather(*LESSON, continues=True)
    assert "3 ladle" in answers(config)[0] and config.train.learned_loss and config.total_steps >= 40 + 20
    assert "pairs.jsonl: 1 answer in 1 example, each learned about " in finished.said()
    tokens = OpenTokens(config.data, config.train)()
    Machines(finished).settle(3)
    guest = finished.guest("Ada").config(notice)
    assert guest.data.source == NO_CORPUS and config_hash(guest) == config_hash(config)
    theirs = tokens_opener(guest.data, guest.train, FirstSample())()
    assert theirs.fingerprint == tokens.fingerprint and (theirs.microbatch(0, 0) == tokens.microbatch(0, 0)).all()
    shutil.rmtree(finished.at("Olga") / ".cache")
    again = finished.start_host(*LESSON, continues=True)
    assert OpenTokens(again.data, again.train)().fingerprint == tokens.fingerprint
