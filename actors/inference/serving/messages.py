"""The messages of generation. They belong to no step, and the step protocol never sees them.

    entry -> replicas   StatusRequest, answered by ReplicaStatus
    entry -> each hop   OpenRoute, answered by RouteOpened or RouteRefused; at the end CloseRoute
    entry -> first hop  Prompt
    hop -> next hop     Activations
    last hop            Tokens, to the first hop and to the entry

A *version* names the weights of one commit on one timeline, as `actors.steps.consensus.timeline.step_id` does.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import ClassVar

from actors.inference.serving.requests import Ending, Finish, RouteEnded
from actors.steps.consensus.schema import Channel
from actors.steps.consensus.timeline import step_of
from sharding.sampling.rule import SamplingRule, Score

PIECE = 256
"""Tokens of a prompt that are computed together. With more, other answers wait for longer; with fewer, a prompt needs
more passes over the weights."""
MAX_PIECES = 1024
MAX_ROWS = 2 * PIECE + MAX_PIECES
"""Tokens of a batch."""
MAX_VERSIONS = 2
"""Copies of its weights that a replica of a run that trains keeps for answers."""
MAX_LISTED = 64
"""Versions or peers in a `StatusRequest`."""
MAX_DRAFTS = 16
MAX_PARKED = 64
"""Caches that a replica keeps for later turns, and that an entry remembers."""


class ServingMessage:
    """The base of all of them."""

    channel: ClassVar[Channel] = Channel.CONTROL


@dataclass(frozen=True)
class StatusRequest(ServingMessage):
    """Asks a replica for its status. It also shows that the entry lives, so that its caches are kept."""

    round: int
    versions: tuple[int, ...]
    """The versions that answers need. A replica keeps them even if no route passes it, so that it can take one over."""
    following: tuple[str, ...]
    """Replicas that may follow it on a route."""
    oldest: int
    """The entry has given up all routes with a lower number."""


@dataclass(frozen=True)
class ReplicaStatus(ServingMessage):
    """What an entry needs to choose a route."""

    round: int
    """The number of the last request."""
    held: int
    """Version of its shards' weights; -1 for none."""
    versions: tuple[int, ...]
    """The versions with which the replica can answer."""
    routes: int
    """The number of open routes of other entries."""
    batch_s: float
    """Time for a batch without prompts, with its wait for the device; 0 before the first one."""
    round_trips: dict[str, float]
    """Seconds to those of `following` that it can reach."""
    device: str
    """The same for participants that share their processors."""
    is_stuck: bool = False
    """Whether its batch takes far longer than all before."""
    cache_tokens: int = 0
    """The tokens that its caches can hold together."""


@dataclass(frozen=True)
class OpenRoute(ServingMessage):
    """Asks for a cache. `Request` explains the fields that it has, too."""

    number: int
    route: tuple[str, ...]
    version: int
    account: str
    prompt_tokens: int
    """The length of the prompt, including what earlier routes have answered."""
    repeats: bool
    """Whether they have answered anything."""
    max_tokens: int
    end_ids: tuple[int, ...]
    rule: SamplingRule
    window: int
    """Batches that the first hop keeps under way on this route: as many as it has devices."""
    answered: int = 0
    """How many tokens earlier routes have answered."""
    source: int = -1
    """The number of an earlier route of this entry, whose parked cache has the first `reuse` tokens of the prompt."""
    reuse: int = 0
    replaces: bool = False
    """Whether that cache is not needed any more once this one is parked."""
    max_drafts: int = 0
    score_from: int = 0
    alternatives: int = 0
    is_base: bool = False
    grammar: bytes = b""
    """The grammar of the answer. Only the last hop gets this field and the next."""
    grant: str = ""

    @property
    def weights(self) -> tuple[int, bool]:
        """Routes can share a batch or a cache only if this is equal."""
        return self.version, self.is_base

    @property
    def capacity(self) -> int:
        """Tokens that are computed at most. The answer's last one is only chosen."""
        return self.prompt_tokens + self.max_tokens - 1

    def finish(self, position: int, token: int) -> Finish | None:
        """Return why the answer ends with this token, if it does."""
        if token in self.end_ids:
            return Finish.STOP
        return Finish.LENGTH if position >= self.capacity else None

    def ended(self, entry: str, stage: int, done: int, ending: Ending, cached: int = 0) -> RouteEnded:
        """Return the record of this route at a participant at which `done` of its tokens are in the cache."""
        given = max(0, min(done, self.prompt_tokens) - cached)
        new = max(0, done - self.prompt_tokens + 1)
        counts = (0, given, new) if self.repeats else (given, 0, new)
        commit = step_of(self.version)
        cached = cached if counts[0] else 0
        return RouteEnded(entry, self.number, self.account, commit, self.route, stage, *counts, ending, cached)


@dataclass(frozen=True)
class RouteOpened(ServingMessage):
    """The hop waits for tokens."""

    number: int
    cached: int = 0
    """The number of the prompt's tokens that the replica has already."""


class Obstacle(StrEnum):
    """Why a hop does not serve a route."""

    NO_ROOM = "no room"
    TOO_LONG = "too long"
    """The route would have no room even without other routes."""
    NO_WEIGHTS = "no weights"
    NO_NEIGHBOUR = "no neighbour"
    """It cannot reach the hop before or after it, or does not know that one as a replica."""
    NO_TOKENIZER = "no tokenizer"
    """The last hop needs the tokenizer for a grammar, and is still fetching it."""
    NOT_ALLOWED = "not allowed"


@dataclass(frozen=True)
class RouteRefused(ServingMessage):
    """The hop has no cache for the route, or not any more."""

    number: int
    obstacle: Obstacle
    neighbour: str = ""
    why: str = ""
    """A sentence for the user, with `NOT_ALLOWED`."""


@dataclass(frozen=True)
class CloseRoute(ServingMessage):
    """Frees the cache, or parks it for a later route."""

    number: int
    ending: Ending
    parks: bool = False
    tokens: int = 0
    """This many tokens were right. Only this tells a hop how many of the last drafts have earned something."""


@dataclass(frozen=True)
class Prompt(ServingMessage):
    """With the token ids, int32."""

    channel: ClassVar[Channel] = Channel.BOUNDARY
    number: int
    first: int = 0
    """All hops have the tokens before this position."""


@dataclass(frozen=True)
class Piece:
    """Consecutive tokens of one route."""

    entry: str
    number: int
    first: int
    """Position of the first one. After wrong drafts, it lies within the piece before."""
    tokens: int


@dataclass(frozen=True)
class Activations(ServingMessage):
    """With the token ids of all pieces, and one row of activations for each. Boundaries of `transform` need the ids."""

    channel: ClassVar[Channel] = Channel.BOUNDARY
    pieces: tuple[Piece, ...]


@dataclass(frozen=True)
class Chosen:
    """What the last stage has made of a piece."""

    entry: str
    number: int
    position: int
    """The position of the token: the one after the piece, unless a draft was wrong."""
    token: int
    """The chosen token, or `NO_TOKEN`, `NOT_FINITE` or `NO_MATCH`."""
    agreed: tuple[int, ...] = ()
    """The drafts that were right. They come before the token."""
    scores: tuple[Score, ...] = ()
    """The scores of the tokens. Only the entry gets them."""


@dataclass(frozen=True)
class Tokens(ServingMessage):
    """Never logits: with enough of those, the stage before could compute the head."""

    chosen: tuple[Chosen, ...]
