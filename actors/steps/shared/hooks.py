"""What concerns several parts of the step protocol at once.

A message or an event has one handler. But many parts must react when a decision is taken, a peer is lost or the shards
are rebuilt. Such an occasion is a *hook*: a method of `Hooks` that is called on all parts. The docstring of each hook
says when it is called.
"""

from __future__ import annotations

from dataclasses import dataclass

from actors.steps.consensus.committed_view import CommittedView
from actors.steps.consensus.decision import Decision
from actors.steps.shared.events import Computed
from actors.steps.shared.shard_jobs import Purpose, TokensOf


@dataclass(frozen=True)
class DecisionChange:
    """What a decision changes.

    A decision commits a step (`next_step`), rolls back (`rolled_back`), or stays in the step under way. In that last
    case the step's work usually goes on, as when a member joins. It begins anew (`restarts_step`) after a change of
    settings, or when a member is *convicted* of wrong work. Most parts only ask `ends_work`.
    """

    before: Decision
    """The newest decision that was known until then."""
    view_before: CommittedView
    """The view until then, with the votes that were removed from it."""
    decision: Decision
    stage_changed: bool = False
    """Whether it gives this participant another stage."""
    outlasts_convictions: bool = False
    """Whether the round goes on despite a conviction; see `RoundKind.outlasts_convictions`."""

    @property
    def rolled_back(self) -> bool:
        """Whether the run returns to an earlier commit."""
        return self.before.step >= 0 and self.decision.rollbacks != self.before.rollbacks

    @property
    def next_step(self) -> bool:
        """Whether another step begins, and not by a rollback."""
        return not self.rolled_back and self.decision.step != self.before.step

    @property
    def convicts(self) -> bool:
        """Whether the step under way begins anew, as a member's work in it was wrong."""
        # Pardons are compared too: a pardon and a new conviction of the same member can leave `convicted` as it was.
        now = (self.decision.convicted, self.decision.pardons)
        before = (self.before.convicted, self.before.pardons)
        return now != before and not (self.rolled_back or self.next_step)

    @property
    def restarts_step(self) -> bool:
        """Whether the step under way begins anew: after a conviction, or with other settings."""
        is_steered = self.decision.changes != self.before.changes and not (self.rolled_back or self.next_step)
        return (self.convicts and not self.outlasts_convictions) or is_steered

    @property
    def ends_work(self) -> bool:
        """Whether no microbatch that was begun is continued."""
        return self.next_step or self.rolled_back or self.restarts_step


class Hooks:
    """Methods that do nothing here. A part overrides those that concern it; `context.everyone` calls them on all parts.

    The parts are called in any order, but for what `ORDER` in `actors.steps.dispatcher` says.
    """

    def peer_up(self, peer: str) -> None:
        """A peer can be reached. It may have missed what was sent before."""

    def peer_lost(self, peer: str) -> None:
        """A peer cannot be reached any more."""

    def peer_forgotten(self, peer: str) -> None:
        """A peer has been gone for long: drop what is kept about it."""

    def claim_refused(self, peer: str, message: object, wrong: str) -> None:
        """A peer has said something that cannot be true: `wrong` says why."""

    def vote_resumed(self) -> None:
        """A voter whose vote counted as lost uses it again."""

    def decided(self, change: DecisionChange) -> None:
        """A decision was taken: update what is held. No part acts on the next slot before all have done so."""

    def slot_begun(self) -> None:
        """All parts know the newest decision: do what the next slot needs."""

    def plan_adopted(self) -> None:
        """`context.plan` has the leader's newest plan."""

    def commit_prepared(self, length: int) -> None:
        """This member is about to tell the leader that it can commit a round of `length` steps."""

    def shards_built(self) -> None:
        """New shards are there. They may not hold the newest commit yet."""

    def shards_lost(self) -> None:
        """This participant's shards are gone, with all that they held and were asked for."""

    def parameters_ready(self) -> None:
        """The shards hold the parameters of the step under way. Called again whenever that is confirmed."""

    def parameters_hashed(self) -> None:
        """The hash that was computed beside the step is here."""

    def parameters_missing(self) -> None:
        """The shards lack the parameters that the step needs, and no decided update leads to them."""

    def links_changed(self) -> None:
        """A direct link has formed, or cannot be used."""

    def tensor_lost(self, message: object) -> None:
        """An extension's message has come, but a direct link has not delivered its tensor."""

    def glitched(self, computed: Computed | None = None) -> None:
        """The shards have computed a value that is not finite, and their work since the last commit is discarded.

        computed: the job that had it, if it is known.
        """

    def input_refused(self, sender: str, purpose: Purpose, index: int) -> None:
        """A neighbour has sent a value that is not finite, and its microbatch is dropped here."""

    def corpus_changed(self) -> None:
        """The corpus's store has failed here, or works again."""

    def tokens_read(self, tokens: TokensOf) -> None:
        """A microbatch of the corpus can be used without waiting."""

    def stores_changed(self) -> None:
        """A peer has said whether it can use the checkpoint store."""

    def checkpoints_changed(self) -> None:
        """Another checkpoint is known, or one has failed."""
