"""Takes the owner's orders to change settings, and brings the decided changes to the shards.

An order, such as a new learning rate, takes effect only through a decision, so that all stages apply it at the same
step. Decisions also carry the changes by which the run itself skips samples, after a loss spike or a value that is not
finite.
"""

from __future__ import annotations

from actors.run_events.steering import SamplesSkipped, SettingsSteered, SpikeSkipped, SpikeTrained
from actors.steps.consensus.membership_messages import ChangeSettings
from actors.steps.member.leader import Leader
from actors.steps.shared.effects import Steer
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_message
from actors.steps.shared.remembered_losses import remember, spike_in
from actors.steps.shared.steering_rules import is_valid
from actors.steps.shared.step_state import StepContext
from sharding.plan.steering import GO_BACK, described


class SettingChanges(Part):
    """Keeps the pending order in `context.change_order` for a leader to propose, and the losses in `context.losses`.

    `DecisionLog` has replaced `context.setup` before any part hears of a decision.
    """

    def __init__(self, context: StepContext, leader: Leader) -> None:
        super().__init__(context)
        self._leader = leader
        self._known_to: dict[str, int] = {}
        """The number of the newest order that each voter has passed on; see `ChangePolicy.proves_itself`."""

    @on_message(ChangeSettings)
    def ordered(self, peer: str, message: ChangeSettings) -> None:
        """Keep a valid order for the leader. Unless it proves itself, wait until a quorum of voters has passed it on.

        The owner's participant passes an order on to all who may lead. In a club, each member does.
        """
        context = self._context
        if not is_valid(context, message.order):
            context.ignore("a change of settings that is not the owner's, or not the next one")
            return
        context.pass_to_voters(peer, message)
        if not context.setup.changes.proves_itself:
            if context.view.has_vote(peer):
                self._known_to[peer] = message.order.number
            knowing = sum(self._known_to.get(voter.peer_id) == message.order.number for voter in context.view.voting)
            if knowing < context.view.quorum:
                return
        context.change_order = message.order
        self._leader.consider_soon()

    def decided(self, change: DecisionChange) -> None:
        """Tell the shards and the user of new changes, and keep the losses if decisions do not carry them."""
        context = self._context
        decision = change.decision
        if context.setup.train.max_spike_rollbacks and not decision.losses:
            for known_record in filter(
                None, (change.before.record, decision.record)
            ):  # a process may begin with the first
                remember(context, context.losses, known_record)
            context.losses.forget_from(decision.step)
        record = decision.record
        if record is not None and record != change.before.record and (spike := spike_in(context, record)):
            context.notify(SpikeTrained(record.step, *spike))
        if context.change_order is not None and not is_valid(context, context.change_order):
            context.change_order = None
        if decision.changes == change.before.changes or (steering := context.setup.steering) is None:
            return
        context.out.append(Steer(decision.changes))
        # An ordered change has a signature. One without is the run's own skip of samples.
        for new_change in decision.changes[len(change.before.changes) :]:
            if new_change.is_not_finite:
                context.notify(SamplesSkipped(new_change.sample, new_change.skipped))
            elif not new_change.signature:
                context.notify(SpikeSkipped(new_change.step, new_change.skipped))
            elif GO_BACK not in new_change.values or new_change.skipped:  # the rollback has its own event
                context.notify(
                    SettingsSteered(new_change.step, described(steering.resolved(new_change)), steering.total_steps)
                )

    def shards_built(self) -> None:
        """Give new shards all decided changes, since they know only the config."""
        if changes := self._context.decision.changes:
            self._context.out.append(Steer(changes))
