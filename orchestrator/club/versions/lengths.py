"""How long a conversation may be for a club to learn it. A training run cuts a longer one at its end."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Any

from orchestrator.artifacts.saved.saved_tokenizer import stored_tokenizer
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.remembered import RememberedHost
from orchestrator.conversations.answers import ConversationEncoder
from orchestrator.data.config import DataConfig
from orchestrator.data.rows.documents import Conversation
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.tokenised import TokenizerChoice
from orchestrator.inference.gateway.long_chats import newest_turns
from orchestrator.run.preparation.data_sizes import USUAL_LENGTH

Row = dict[str, Any]
_TEMPLATE_TOKENS = 100
"""What a template may write besides the turns, such as its own system prompt."""


def fixed_length(club: ClubFolder) -> int:
    """Return the `train.seq_len` that the host has set, or 0 if the length follows the data. Raises ValueError."""
    remembered = RememberedHost.find(club.notice.run_id, club.folder.name)
    is_host = remembered is not None and club.notice.host == club.folder.name
    chosen = remembered.settings if remembered is not None and is_host else club.notice.recipe
    length = chosen.get("train.seq_len")
    return length if isinstance(length, int) else 0


class CorrectionLength:
    """Measures with the tokenizer of the club in a member's folder. Its methods raise ValueError and OSError."""

    def __init__(self, folder: Path) -> None:
        self._club = ClubFolder.at(folder)
        settings = {} if self._club is None else self._club.notice.settings
        wanted = max(USUAL_LENGTH, settings.get("train.seq_len", 0))
        if self._club is not None:
            wanted = fixed_length(self._club) or wanted
        bounds = (settings.get("model.max_positions"), settings.get("model.sliding_window"), wanted)
        self._limit: int = min(filter(None, bounds))
        """The length that the host has set, or else the one that `train.seq_len=auto` grants any conversation."""

    def fitted(self, row: Row) -> Row:
        """Return a row of `Feedback` without as many of its oldest exchanges as is needed. Its system prompt stays."""
        if len(json.dumps(row, ensure_ascii=False).encode(errors="replace")) + _TEMPLATE_TOKENS <= self._limit:
            return row  # no token is shorter than a byte
        key = "messages" if "messages" in row else "prompt"
        roles = [turn["role"] for turn in row[key]]

        def with_only(places: list[int]) -> Row:
            return row | {key: [row[key][place] for place in places]}

        places, _ = newest_turns(roles, lambda places: self._fits(with_only(places)))
        shortened = with_only(places)
        if not self._fits(shortened):
            what = "The system prompt, this question" if "system" in roles else "This question"
            raise ValueError(
                f"{what} and its answer have more than {self._limit:,} tokens, which a training run would cut. "
                "Ask more briefly, or shorten the answer."
            )
        return shortened

    def _fits(self, row: Row) -> bool:
        sides = [row["messages"]] if "messages" in row else [row["prompt"] + row[one] for one in ("chosen", "rejected")]
        turns = ([{"role": one["role"], "content": one["content"]} for one in side] for side in sides)
        return all(self._count(Conversation(one, [len(one) - 1], None, "The chat")) <= self._limit for one in turns)

    @cached_property
    def _count(self) -> Callable[[Conversation], int]:
        data = DataConfig()
        if self._club is not None:
            hashed = self._club.notice.data.tokenizer_hash
            data = DataConfig(tokenizer=stored_tokenizer(self._club.url, hashed), tokenizer_hash=hashed)
        encoder = ConversationEncoder(ChatTokenizer(TokenizerChoice(data).make(())))
        return lambda conversation: len(encoder.encode(conversation))
