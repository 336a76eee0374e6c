"""What the parts of the serving protocol share at one participant."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field

from actors.inference.serving.events import Effect, Situation
from actors.inference.serving.grants import ScoreRules, SpentScores
from actors.inference.serving.messages import ServingMessage
from actors.steps.consensus.committed_view import CommittedView
from actors.steps.shared.effects import Send
from actors.steps.shared.shard_jobs import Tensors

TIMEOUT_TICKS = 40
"""Ticks in the step protocol's shortest timeout. All deadlines are counted in ticks, so a participant that was stalled
does not blame others."""
STALLED_TICKS = 6 * TIMEOUT_TICKS
"""Without any progress, after which a route or a shard is given up even if nothing can take its place."""


@dataclass(frozen=True)
class ServingSetup:
    """What the serving protocol needs of the run config."""

    stages: int
    vocab_size: int
    max_context: int
    cache_bytes: int
    bytes_per_token: tuple[int, ...]
    """The bytes of a token in the cache, by stage."""
    max_requests: int
    trains: bool = False
    """Whether the weights change, so that answers need copies of them."""
    tick_s: float = 0.5
    park_ticks: int = 0
    """How long the cache of an answer is kept for a later one."""
    max_drafts: int = 0
    has_draft_model: bool = False
    rolls_back: bool = True
    """Whether the model's caches can forget their last tokens."""
    has_base: bool = False
    """Whether the stages can also answer as the pretrained model."""
    bits: int = 0
    """See `Batch`."""
    scores: ScoreRules = field(default_factory=ScoreRules)
    is_published: bool = False
    """Whether one checkpoint gives all answers, although the run trains."""
    switch_length: int = 0
    """Beyond this many tokens, the model's positions change with the length of the text. 0: they never do."""
    others: tuple[int, ...] = ()
    """Versions that answer only the requests that name them."""

    @property
    def copies_commits(self) -> bool:
        """Whether answers come from copies of the newest commits, which replicas make on demand."""
        return self.trains and not self.is_published

    @property
    def offered_context(self) -> int:
        """The tokens that an entry accepts."""
        return min(self.max_context, self.switch_length or self.max_context)


@dataclass
class ServingContext:
    """Written by `ServingProtocol`; the parts add to `out` and `inbox`."""

    setup: ServingSetup
    me: str
    device: str
    """See `ReplicaStatus`."""
    round_trip: Callable[[str], float]
    """Returns the measured seconds to a peer and back."""
    situation: Situation = field(default_factory=lambda: Situation(CommittedView(0, ())))
    reachable: set[str] = field(default_factory=set)
    now: float = 0.0
    ticks: int = 0
    out: list[Effect] = field(default_factory=list)
    inbox: deque[tuple[ServingMessage, Tensors]] = field(default_factory=deque)
    """Messages to this participant itself, handled within the same event."""
    ignored: Counter[str] = field(default_factory=Counter)
    """Messages that changed nothing, by reason."""
    tokenizer: Callable[[], bytes] = bytes
    """Returns the packed tokenizer, or nothing while it is still being fetched."""
    spent: SpentScores = field(default_factory=SpentScores)

    def send(self, to: str, message: ServingMessage, tensors: Tensors = ()) -> None:
        """Send a message, also to this participant itself."""
        if to == self.me:
            self.inbox.append((message, tensors))
        else:
            self.out.append(Send(to, message, tensors))

    def serves(self, peer: str, stage: int) -> bool:
        """Whether a peer can be reached, and the committed view has it as a replica of a stage."""
        member = self.situation.view.member(peer)
        return member is not None and member.stage == stage and peer in self.reachable

    def name(self, peer: str) -> str:
        """Return the name of a member."""
        member = self.situation.view.member(peer)
        return member.name if member is not None else peer[:12]
