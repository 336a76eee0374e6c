"""What a gateway asks of the stages, and what it gets back. Everything is in token ids."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol

from sharding.sampling.rule import Score

MAX_END_IDS = 64
MAX_GRAMMAR = 128 << 10
"""The maximum size of a grammar, in bytes."""
MAX_ALTERNATIVES = 20
MAX_BIASES = 300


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
    """The seed of the sampling, from 0 to 2^63 - 1. A token depends on the seed and its position, and not on the
    route."""
    account: str = ""
    """Opaque id of the API key, for the records of served tokens. Participants on the route see it."""
    min_p: float = 0.0
    """`SamplingRule` explains this field and the next five."""
    frequency_penalty: float = 0.0
    presence_penalty: float = 0.0
    repetition_penalty: float = 1.0
    repetition_window: int = 0
    bias: tuple[tuple[int, float], ...] = ()
    grammar: bytes = b""
    """The answer must match it. It is in one of llguidance's formats."""
    score_from: int = 0
    """The tokens of prompt and answer from this position on get a `Score`. With 0, none does."""
    alternatives: int = 0
    """The number of them in each score."""
    grant: str = ""
    """The trustees' permission for scores of a sealed head."""
    is_base: bool = False
    """Whether the pretrained model answers, without what LoRA has trained."""
    uses_cache: bool = True
    """Whether it may reuse the cache of an earlier request, and leaves its own for later ones."""
    cache_key: str = ""
    """The key of the request's caches. Only requests with the same account and the same key share caches."""
    max_drafts: int | None = None
    """The most drafts for this request. It can lower `serve.max_drafts`."""
    version: int = -1
    """`PublishedCheckpoint.version` of one of `serve.versions`. With any other number, the usual weights answer."""


@dataclass(frozen=True)
class Hop:
    """One participant of a route."""

    peer_id: str
    name: str


class Finish(StrEnum):
    """Why an answer is complete. The values are those of the OpenAI API."""

    STOP = "stop"
    LENGTH = "length"
    TOOL_CALLS = "tool_calls"
    """A gateway says this in the place of `STOP` if the answer calls a tool."""


@dataclass(frozen=True)
class Update:
    """The next part of an answer."""

    ids: tuple[int, ...]
    """New tokens. The last update may have none."""
    route: tuple[Hop, ...]
    """Who has computed them, by stage. It changes when a replica is lost."""
    commit: int
    """The commit whose weights answer. It is the same in all updates of an answer."""
    finish: Finish | None = None
    """Why the answer has ended; set in the last update."""
    scores: tuple[Score, ...] = ()
    """The scores of `ids`, if they were asked for. In the first update, those of the prompt come before them."""
    cached_tokens: int = 0
    """In the first update, how many tokens of the prompt did not have to be computed."""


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
    NOT_ALLOWED = "not-allowed"
    """It asks for scores of a head that is not public without a valid grant."""


class RefusedError(Exception):
    """A request gets no answer, or no more of it. The text is one sentence for the user."""

    def __init__(self, reason: Reason, text: str) -> None:
        super().__init__(reason, text)
        self.reason = reason
        self.text = text

    def __str__(self) -> str:
        return self.text


@dataclass(frozen=True)
class ServingState:
    """Whether a run can answer now."""

    problem: str
    """One sentence; empty if a request would find a route."""
    commit: int
    """The commit whose weights a new request would get; -1 with a problem."""
    max_context: int
    """Tokens of prompt and answer together at most."""
    requests: int
    """Answers under way at the participant that was asked."""
    is_head_public: bool = False
    """Whether everybody may have scores with alternatives."""
    has_base: bool = False
    """Whether a request may ask for the pretrained model."""


class ServedModel(Protocol):
    """A model on the stages of a run. Use it in one event loop."""

    def generate(self, request: Request) -> AsyncGenerator[Update]:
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
    """The route's number. Together with `entry`, it names the route for good: also after a restart, no number comes
    again."""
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
    cached_tokens: int = 0
    """Tokens of the prompt that came from the cache of an earlier route. They earn nothing."""
