"""Leaves the oldest turns out of a chat that no longer fits. The API does so only for a member's page, which asks."""

from __future__ import annotations

import bisect
from collections.abc import Callable, Sequence

from actors.inference.serving.requests import Reason
from orchestrator.inference.gateway.answers import CHAT_TOKENS
from orchestrator.inference.gateway.bodies import ChatBody
from orchestrator.inference.gateway.conversations import conversation_ids
from orchestrator.inference.gateway.errors import ApiError
from orchestrator.inference.gateway.vocabulary import Vocabulary

SHORTEN_HEADER = "X-Tessera-Shorten"
LEFT_OUT_HEADER = "X-Tessera-Left-Out"
"""The header of the reply that says how many questions were left out, each with its answer."""
ANSWER_SHARE = 3
"""One part in this many of the context is kept free for the answer, unless its limit is lower."""


def newest_turns(roles: Sequence[str], fits: Callable[[list[int]], bool]) -> tuple[list[int], int]:
    """Return the places of the messages that stay, and how many questions do not.

    The system prompt and the last question stay even if they do not fit.

    Args:
        roles: of the messages.
        fits: whether the messages at these places do.
    """
    questions = [place for place, role in enumerate(roles) if role == "user"]

    def without(count: int) -> list[int]:
        return [place for place, role in enumerate(roles) if not count or place >= questions[count] or role == "system"]

    if len(questions) < 2 or fits(without(0)):
        return without(0), 0
    count = bisect.bisect_left(range(len(questions) - 1), True, lo=1, key=lambda one: fits(without(one)))
    return without(count), count


def prompt_room(context: int, answer_limit: int) -> int:
    """Return the tokens that a prompt may have, so that the answer is not cut off after a few words."""
    return context - max(1, min(answer_limit, context // ANSWER_SHARE))


def shortened(body: ChatBody, vocabulary: Vocabulary, context: int) -> tuple[ChatBody, int]:
    """Return a request with the turns that fit, and how many questions it lacks. Raises ApiError."""
    room = prompt_room(context, body.limit or vocabulary.defaults.get("max_tokens", CHAT_TOKENS))

    def with_only(places: list[int]) -> ChatBody:
        return body.model_copy(update={"messages": [body.messages[place] for place in places]})

    def fits(places: list[int]) -> bool:
        try:
            return len(conversation_ids(with_only(places), vocabulary, context)) <= room
        except ApiError as error:
            if error.code != ApiError.because(Reason.TOO_LONG, "").code:
                raise
            return False

    places, left_out = newest_turns([one.role for one in body.messages], fits)
    return with_only(places), left_out


def left_out_note(count: int) -> str:
    """Return the sentence that tells the user, or an empty text."""
    what = "first question and its answer" if count == 1 else f"first {count:,} questions and their answers"
    return f"This chat is long, so the model did not see the {what}." if count else ""
