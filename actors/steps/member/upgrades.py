"""Takes the owner's order to raise the level, and turns away participants that do not speak the decided one."""

from __future__ import annotations

from actors.run_events.levels import LevelClaimed, LevelRaised, ReleaseUnfit
from actors.steps.consensus.membership_messages import LevelNeeded, RaiseLevel
from actors.steps.core.hooks import DecisionChange
from actors.steps.core.level_rules import can_take_part, is_valid, newest_level
from actors.steps.core.part import Part, on_message, on_timer
from actors.steps.core.step_state import StepContext
from actors.steps.core.store_access import is_guest
from actors.steps.leadership.leader import Leader
from actors.transport.wire.levels import what_to_install


class Upgrades(Part):
    """Writes `context.level_order`, from which a leader proposes the next level."""

    def __init__(self, context: StepContext, leader: Leader) -> None:
        super().__init__(context)
        self._leader = leader
        self._reported: set[str] = set()
        """Peers about whose level the user was told."""

    @on_message(RaiseLevel)
    def ordered(self, peer: str, message: RaiseLevel) -> None:
        """The owner's participant passes the order on to all who may lead."""
        context = self._context
        if not is_valid(context, message.order):
            context.ignore("an order that is not the owner's, or not for the next level")
            return
        context.level_order = message.order
        context.pass_to_voters(peer, message)
        self._leader.consider_soon()

    def decided(self, change: DecisionChange) -> None:
        """Look at all peers again when a level is new here. A timer does that, once all parts know the decision."""
        context = self._context
        is_first = change.before.view_number <= 0
        if not is_first and change.decision.level == change.before.level:
            return
        context.level_order = None
        self._reported.clear()
        if not is_first:
            context.notify(LevelRaised(change.decision.level))
        if not all(can_take_part(context, peer) for peer in context.peers.reachable):
            context.timeouts.after(context.now, ("level",), 0.0, "")

    @on_timer("level")
    def review(self, timer: str, text: str) -> None:
        """Turn away those who were connected before the level was known."""
        for peer in sorted(self._context.peers.reachable):
            if not can_take_part(self._context, peer):
                self.peer_unfit(peer)

    def peer_unfit(self, peer: str) -> None:
        """Tell it the level, and go on as if it were switched off."""
        context = self._context
        context.send(peer, LevelNeeded(context.decision.level))
        if peer not in self._reported:
            self._reported.add(peer)
            context.notify(ReleaseUnfit(context.name(peer), newest_level(context, peer), context.decision.level))
        if peer not in context.peers.gone:
            context.lose_peer(peer, "its release does not speak the run's level", gone=True)

    def peer_forgotten(self, peer: str) -> None:
        """It is reported again if it returns."""
        self._reported.discard(peer)

    @on_message(LevelNeeded)
    def needed(self, peer: str, message: LevelNeeded) -> None:
        """Exit if a member without a ticket says that the run needs a newer protocol; otherwise warn.

        This release cannot verify the claim, so it believes only those who could stop the run anyway.
        """
        context = self._context
        own = self._context.setup.newest_level
        if message.level <= own:
            context.ignore("the need for a level that this release speaks")
        elif peer in context.peers.reachable and not is_guest(context, peer) and not context.setup.liars:
            context.fail(what_to_install(own, message.level), alone=True, tell=False)
        elif peer not in self._reported:
            self._reported.add(peer)
            context.notify(LevelClaimed(context.name(peer), what_to_install(own, message.level)))
