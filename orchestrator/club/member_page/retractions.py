"""Works out what is left of a member's judgements and conversations without all that she has taken back.

A correction has copies: in its conversation, as an earlier turn of later judgements, and as one side of a choice. It
*stands* for as long as its own row does. All copies of one that does not stand have to go.

No record says what was taken back, since that would be one more copy. So this compares what is there. It thus also
finds what an editor has removed, and copies that have outlasted their original. Nothing here touches the disk.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from orchestrator.club.member_page.conversations import Conversation, Exchange
from orchestrator.club.member_page.verdicts import holding, judged_places, quoting, with_only
from orchestrator.club.versions.feedback import Judgement, judgement_of

Said = tuple[str, str]
"""A question and an answer to it."""


@dataclass(frozen=True)
class FeedbackFile:
    """The lines of one file of judgements."""

    path: Path
    lines: Sequence[str]
    is_sent: bool


class Retractions:
    """Finds out which corrections stand, and removes the others.

    Args:
        files: those of all owners, the oldest first, and without the rows that the member has taken back.
        conversations: all that have had a verdict.
        removed: the rows that she has taken back just now.
    """

    def __init__(
        self, files: Sequence[FeedbackFile], conversations: Collection[Conversation], removed: Sequence[Judgement]
    ) -> None:
        self._conversations = conversations
        rows = [
            judgement_of(line) | {"owner": file.path.parent, "is_sent": file.is_sent}
            for file in files
            for line in file.lines
        ]
        rows = [row for row in rows if "context" in row]
        self._rows = self._not_replaced(rows)
        self._names = {(row["owner"], row["name"], row["is_sent"]) for row in self._rows}
        self._homes = self._homes_of(self._rows)

        self._standing = _corrections(self._rows)
        self._contributed = _corrections([row for row in self._rows if row["is_sent"]])
        self._by_model: set[Said] = set()
        self._corrected: dict[Said, Exchange] = {}
        for conversation in conversations:
            for exchange in conversation.exchanges:
                for answer in exchange.answers:
                    self._by_model.add((exchange.question, answer.models_text))
                    for own in {answer.correction, answer.text} - {answer.models_text, ""}:
                        self._corrected[exchange.question, own] = exchange
        self._ever_written = _corrections([*rows, *removed]) | self._corrected.keys()

    def conversation(self, conversation: Conversation) -> Conversation:
        """Return a copy with only the corrections that stand."""
        return with_only(conversation, holding(conversation, self._rows))

    def lines(self, file: FeedbackFile) -> list[str]:
        """Return the lines that are left of a file. Those that quote nothing that was taken back stay as they are."""
        left = []
        for line in file.lines:
            row = judgement_of(line)
            if "context" not in row:
                left.append(line)
            elif (file.path.parent, row["name"], file.is_sent) in self._names and not self._compares_retracted(row):
                left.append(self._without_quotes(line, row, is_sent=file.is_sent))
        return left

    def _homes_of(self, rows: Sequence[Judgement]) -> dict[str, list[Exchange]]:
        """Return for each row that holds in a conversation the exchanges that lead to it, by its name."""
        homes = {}
        for conversation in self._conversations:
            for place, _, row in holding(conversation, rows):
                homes[row["name"]] = [conversation.at(earlier) for earlier in conversation.branch(place)]
        return homes

    def _not_replaced(self, rows: Sequence[Judgement]) -> list[Judgement]:
        """Return the rows for which their owner has no newer one of the same kind about the same questions."""
        homes = self._homes_of(rows)
        newer: dict[object, list[Judgement]] = defaultdict(list)
        left = []
        for row in reversed(rows):
            alike = newer[row["owner"], row["worse"] is None, tuple(row["asked"])]
            is_judged_anew = row["is_sent"] and any(other["context"] == row["context"] for other in alike)
            # The earlier answers differ if one of them was corrected in between.
            has_lost_its_place = row["name"] not in homes and any(other["name"] in homes for other in alike)
            if not (is_judged_anew or has_lost_its_place):
                alike.append(row)
                left.append(row)
        return left[::-1]

    def _may_stay(self, said: Said) -> bool:
        return said in self._standing or said in self._by_model

    def _compares_retracted(self, row: Judgement) -> bool:
        """Whether one side of a choice is a correction that does not stand."""
        if row["worse"] is None:
            return False
        sides = {(row["question"], row["better"]), (row["question"], row["worse"])}
        unknown = {side for side in sides if not self._may_stay(side)}
        if unknown & self._ever_written:
            return True
        # A stored conversation may have nothing of a replaced correction but such copies.
        return len(unknown) == 1 and any(
            len(answers := conversation.at(place).answers) == 2 and any(answer.correction for answer in answers)
            for conversation in self._conversations
            for place in judged_places(conversation)
            if quoting(conversation, place, [row])
        )

    def _without_quotes(self, line: str, row: Judgement, *, is_sent: bool) -> str:
        values = json.loads(line)
        key = "messages" if "messages" in values else "prompt"
        count = len(row["context"])
        turns: list[Mapping[str, Any]] = []
        for turn in values[key][:count]:
            if turn["role"] != "assistant" or not turns:
                turns.append(turn)
                continue
            said = str(turns[-1]["content"]), str(turn["content"])
            text = self._replacement(said, self._homes.get(row["name"], []), is_sent=is_sent)
            if text is None:
                turns.append(turn)
            elif text:
                turns.append(turn | {"content": text})
            else:  # a question without an answer is no part of a context
                turns.pop()
        if turns == values[key][:count]:
            return line
        return json.dumps(values | {key: [*turns, *values[key][count:]]}, ensure_ascii=False)

    def _replacement(self, said: Said, home: Sequence[Exchange], *, is_sent: bool) -> str | None:
        """Return what takes the place of an earlier answer: None if it stays, and an empty text if nothing does."""
        if self._may_stay(said):
            return None
        question, _ = said
        corrected = (one for one in home if one.question == question and any(x.correction for x in one.answers))
        exchange = next(corrected, self._corrected.get(said))
        if exchange is None:
            return "" if said in self._ever_written else None
        answer = exchange.answers[min(exchange.chosen, len(exchange.answers) - 1)]
        # A contribution must not give away a correction that she has not contributed.
        allowed = self._contributed if is_sent else self._standing
        return answer.correction if (question, answer.correction) in allowed else answer.models_text


def _corrections(rows: Sequence[Judgement]) -> set[Said]:
    return {(row["question"], row["better"]) for row in rows if "context" in row and row["worse"] is None}
