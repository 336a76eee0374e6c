"""Churn schedules: what the sentences mean, and the error for one that is wrong."""

from __future__ import annotations

import pytest

from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.config.scenarios.churn import ChurnAction, parse, parse_schedule

PARTICIPANTS = [("amber-bear", 0, 0), ("calm-crane", 1, 0)]


def test_sentences_become_events_with_participant_names() -> None:
    assert [str(change) for change in parse("join x2 at step 5")] == ["join at step 5"] * 2
    changes = parse_schedule(
        [
            "leave stage-1/0 at second 7.5",
            "join at step 3",
            "remove newcomer-1 at step 4",
            "leave amber-bear at step 0",
        ],
        PARTICIPANTS,
        10,
    )
    assert [(change.action, change.participant) for change in changes] == [
        (ChurnAction.LEAVE, "calm-crane"),
        (ChurnAction.JOIN, ""),
        (ChurnAction.REMOVE, "newcomer-1"),
        (ChurnAction.LEAVE, "amber-bear"),
    ]
    assert (changes[0].second, changes[0].step) == (7.5, None)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("join", "Cannot parse"),
        ("join at step 5.5", "Cannot parse"),
        ("join at second 1.2.3", "Cannot parse"),
        (f"join at second {400 * '9'}", "Cannot parse"),
        ("flee amber-bear at step 2", "Cannot parse"),
        ("leave at step 2", "name one participant"),
        ("join x0 at step 2", "can join together"),
        ("join x1000 at step 2", "can join together"),
    ],
)
def test_a_malformed_sentence_is_refused(text: str, says: str) -> None:
    with pytest.raises(ValueError, match=says):
        parse(text)
    with pytest.raises(ConfigError, match=f"churn: .*{says}"):
        load(None, [f"churn=[{text}]"])


@pytest.mark.parametrize(
    ("texts", "says"),
    [
        (["leave nobody-here at step 2"], "nobody-here does not exist"),
        (["remove newcomer-2 at step 2", "join at step 1"], "newcomer-2 does not exist"),
        (["join at step 10"], "only 10 steps"),
    ],
)
def test_a_change_that_can_never_happen_is_refused(texts: list[str], says: str) -> None:
    with pytest.raises(ValueError, match=says):
        parse_schedule(texts, PARTICIPANTS, 10)
