"""What a gateway asks of the stages, and what it gets back. Everything is in token ids."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol

MAX_END_IDS = 64
MAX_ACCOUNT = 64
"""Characters of an account id."""


@dataclass(frozen=True)
class Request:
    """A prompt to continue."""

    prompt: tuple[int, ...]
    max_tokens: int
    end_ids: tuple[int, ...] = ()
    """Each of them ends the answer, and is left out of it."""
    temperature: float = 0.0
    """0: always the most likely token."""
    top_p: float = 1.0
    top_k: int = 0
    """0: no limit."""
    seed: int = 0
    """From 0 to 2^63 - 1. A token depends on the seed and its position, and not on the route."""
    account: str = ""
    """Opaque id of the API key, for the records of served tokens. Participants on the route see it."""


@dataclass(frozen=True)
class Hop:
    """One participant of a route."""

    peer_id: str
    name: str


class Finish(StrEnum):
    """Why an answer is complete. The values are those of the OpenAI API."""

    STOP = "stop"
    LENGTH = "length"


@dataclass(frozen=True)
class Update:
    """The next part of an answer."""

    ids: tuple[int, ...]
    """New tokens. The last update may have none."""
    route: tuple[Hop, ...]
    """Who has computed them, by stage. It changes when a replica is lost."""
    commit: int
    """Whose weights answer. It is the same in all updates of an answer."""
    finish: Finish | None = None
    """Set in the last update."""


class Reason(StrEnum):
    """Why a request gets no answer, or no more of it."""

    INVALID = "invalid"
    """An empty prompt, a token that the model does not know, or a value out of range."""
    TOO_LONG = "too-long"
    """Prompt and `max_tokens` together exceed the context."""
    TOO_MANY = "too-many"
    """The stages have no room for it now."""
    STAGE_MISSING = "stage-missing"
    """No replica of a stage can be reached, or has the weights."""
    UNAVAILABLE = "unavailable"
    """The run does not answer requests, has ended, or cannot be reached."""
    FAILED = "failed"
    """The model cannot compute it, for example because its training had diverged."""


class RefusedError(Exception):
    """A request gets no answer, or no more of it. The text is one sentence for the user."""

    def __init__(self, reason: Reason, text: str) -> None:
        super().__init__(reason, text)
        self.reason, self.text = reason, text

    def __str__(self) -> str:
        return self.text


@dataclass(frozen=True)
class ServingState:
    """Whether a run can answer now."""

    problem: str
    """One sentence; empty if a request would find a route."""
    commit: int
    """Whose weights a new request would get; -1 with a problem."""
    max_context: int
    """Tokens of prompt and answer together at most."""
    requests: int
    """Answers under way at the participant that was asked."""


class ServedModel(Protocol):
    """A model on the stages of a run. Use it in one event loop."""

    def generate(self, request: Request) -> AsyncGenerator[Update, None]:
        """Yield the parts of the answer; the last one has `finish`. Closing the generator frees the caches.

        Raises RefusedError: before the first update, or later if a stage is lost for good.
        """

    async def state(self) -> ServingState:
        """Return whether it can answer. Raises RefusedError if no participant can be reached."""

    async def close(self) -> None:
        """End all answers under way."""


class Ending(StrEnum):
    """Why a route is given up."""

    FINISHED = "finished"
    CANCELLED = "cancelled"
    """The client has hung up."""
    REROUTED = "rerouted"
    """A participant of the route was lost or had no room. Another route may continue the answer."""
    EXPIRED = "expired"
    """The participant that had asked was lost, or has been silent."""


@dataclass(frozen=True)
class RouteEnded:
    """What one participant has done for one route of a request. Each hop gets it once, and so does the entry."""

    entry: str
    """Peer id of the participant at which the gateway has asked."""
    number: int
    """Together with `entry`, it names the route for good: also after a restart, no number comes again."""
    account: str
    commit: int
    route: tuple[str, ...]
    """Peer ids, by stage."""
    stage: int
    """The stage that this participant has computed; -1 in the event that the entry gets as such."""
    prompt_tokens: int
    """Tokens of the prompt that it has computed. For the entry: all, once this route has given the first token."""
    repeated_tokens: int
    """Tokens that it has computed to rebuild the cache of an earlier route: its prompt, and what it had answered."""
    new_tokens: int
    """Tokens of the answer that it has helped to choose, an end token included. After a hang-up or a loss, neighbours
    may differ by the token, or the pieces of the prompt, that were under way."""
    ending: Ending
