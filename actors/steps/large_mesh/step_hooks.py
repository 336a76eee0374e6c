"""Attaches large meshes to the step protocol. Any run can grow into one, so each watches the number of its members.

Every run imports this file. The forwarder, the lanes and the grid are imported once a run has grown to need them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from actors.steps.consensus.proof import Signatures
from actors.steps.extension import CoreParts, Extension
from actors.steps.large_mesh.member import SparseReport, SparseStop
from actors.steps.large_mesh.messages import Arrived, Relayed, Spread
from actors.steps.large_mesh.size import averaging_links, is_large
from actors.steps.recovery.chunking import MAX_PROVIDERS
from actors.steps.sender_rules import all_rules
from actors.steps.shared.effects import EVERYONE, Effect, Send
from actors.steps.shared.part import Part, on_message, on_timer
from actors.steps.shared.policies import MeshPolicy, MeshRules, ReduceTree
from actors.steps.shared.route_choice import RouteChoice
from actors.steps.shared.step_state import StepContext

if TYPE_CHECKING:
    from actors.steps.large_mesh.forwarder import Forwarder

LARGE_MESH = MeshRules(
    broadcast_gap=1.1,  # a message that takes the tree costs every member a signature
    report_delay=1.0,
    change_window=0.1,  # with less, the reports pile up while the leader plans
    max_collectors=3,
    repeats_messages=True,  # see `paths.py`
    tells_all_of_stores=False,
    spreads_disputes=False,
    keeps_replaced_state=True,
    records_all_profiles=False,
    verifies_receipts=False,  # that would take half a second for each commit
    carries_reports=True,
    cuts_orders=True,
    outlasts_losses=True,  # somebody is always leaving
)
LARGE_STAGE_PROVIDERS = 24
REPLICAS_A_PROVIDER = 2


def extend(context: StepContext) -> Extension:
    """Put the policy of large meshes into the context."""
    mesh = context.mesh = LargeMesh(context)
    return Extension(mesh.parts, self_report=SparseReport, run_stop=SparseStop)


class LargeMesh(MeshPolicy, Part):
    """Keeps a member within `max_links`: orders take a tree, routes keep to lanes, and averages use a grid.

    While the mesh is small it does what `MeshPolicy` does, and has no `Forwarder`.
    """

    def __init__(self, context: StepContext) -> None:
        MeshPolicy.__init__(self)
        Part.__init__(self, context)
        self.contacts: dict[str, float] = {}
        """Peer -> when its link has formed or brought a message of its own, if that was lately."""
        self._started_at = context.now
        self._signatures: Signatures | None = None
        self._forwarder: Forwarder | None = None

    def parts(self, core: CoreParts) -> tuple[Part, ...]:
        """Return this one part."""
        self._signatures = core.signatures
        return (self,)

    @property
    def is_large(self) -> bool:
        """Whether the present view has too many members for a link between each two."""
        return is_large(self._context)

    @property
    def rules(self) -> MeshRules:
        return LARGE_MESH if self.is_large else super().rules

    # Who is told, and who is asked

    def member_addresses(self, reachable: Iterable[str]) -> Iterable[str]:
        if not self.is_large:
            return reachable
        me = self._context.me.peer_id
        return (EVERYONE, me) if me in self._context.view.peers else (EVERYONE,)

    def decision_addresses(self, before: frozenset[str], after: frozenset[str], others: set[str]) -> list[str]:
        """Forwarders pass a decision on by the view before it, and its leader by the one after it."""
        if not self.is_large:
            return super().decision_addresses(before, after, others)
        return [EVERYONE, *sorted((before ^ after) & others)]

    def abort_addresses(self, known: list[str]) -> list[str]:
        """The tree reaches the members, and the voters tell those that are none."""
        if not self.is_large:
            return known
        view = self._context.view
        if not view.has_vote(self._context.me.peer_id):
            return [EVERYONE]
        return [EVERYONE, *(peer for peer in known if peer not in view.peers)]

    def state_providers(self, able: list[str], needed: Sequence[str], turn: int) -> list[str]:
        if not self.is_large:
            return able
        count = max(MAX_PROVIDERS, min(LARGE_STAGE_PROVIDERS, len(able) // REPLICAS_A_PROVIDER))
        return [*needed, *self._context.some_of([peer for peer in able if peer not in needed], count, turn)]

    def weight_providers(self, unanswered: list[str], offers: int, turn: int) -> list[str]:
        if not self.is_large:
            return unanswered
        return self._context.some_of(unanswered, max(0, MAX_PROVIDERS - offers), turn)

    # Links

    def is_linked(self, peer: str) -> bool:
        view = self._context.view
        are_voters = view.has_vote(peer) and view.has_vote(self._context.me.peer_id)
        return not self.is_large or are_voters or peer in self.contacts

    def link_formed(self, peer: str) -> None:
        if self.is_large:
            self.contacts[peer] = self._context.now

    def received(self, peer: str, message: object) -> None:
        if self.is_large and type(message) not in (Relayed, Spread):
            self.contacts[peer] = self._context.now

    # Routes and averages

    @property
    def route_choice(self) -> Callable[..., RouteChoice]:
        if not self.is_large:
            return RouteChoice
        from actors.steps.large_mesh.lanes import LaneChoice

        return partial(LaneChoice, microbatches=self._context.setup.num_microbatches)

    def tree_weights(self, rates: Sequence[float]) -> tuple[int, ...] | None:
        if not averaging_links(self._context):
            return super().tree_weights(rates)
        from actors.steps.large_mesh.grid import grid_of, grid_weights

        return None if grid_of(self._context, len(rates)) is None else grid_weights(rates)

    def seated(self, group: Sequence[str], weights: tuple[int, ...]) -> tuple[tuple[str, ...], ReduceTree | None]:
        if not averaging_links(self._context):
            return super().seated(group, weights)
        from actors.steps.large_mesh.grid import seated

        return seated(self._context, group, weights)

    # Envelopes

    @property
    def forwarder(self) -> Forwarder:
        """It is built for the first envelope, which may come before the decision that makes the mesh large."""
        if self._forwarder is None:
            from actors.steps.large_mesh.forwarder import Forwarder

            assert self._signatures is not None
            self._forwarder = Forwarder(self._context, self._signatures, all_rules(), self.contacts, self._started_at)
        return self._forwarder

    def wrap(self, effects: list[Effect]) -> list[Effect]:
        if self._forwarder is None and not self.is_large and not any(map(_is_for_everyone, effects)):
            return effects
        return self.forwarder.wrap(effects)

    def next_unwrapped(self) -> tuple[str, object] | None:
        if self._forwarder is None or not self._forwarder.unwrapped:
            return None
        return self._forwarder.unwrapped.popleft()

    @on_message(Spread, Relayed, Arrived)
    def envelope(self, peer: str, message: Spread | Relayed | Arrived) -> None:
        """An envelope has come, or the confirmation of some."""
        match message:
            case Spread():
                self.forwarder.spread(peer, message)
            case Relayed():
                self.forwarder.relayed(peer, message)
            case Arrived():
                self.forwarder.arrived(peer, message)

    @on_timer("forward")
    def review(self, timer: str, text: str) -> None:
        """Envelopes may have been lost."""
        self.forwarder.review()

    def slot_begun(self) -> None:
        if self._forwarder is not None:
            self._forwarder.slot_begun()

    def peer_lost(self, peer: str) -> None:
        self.contacts.pop(peer, None)
        if self._forwarder is not None:
            self._forwarder.peer_lost(peer)

    def peer_forgotten(self, peer: str) -> None:
        if self._forwarder is not None:
            self._forwarder.peer_forgotten(peer)


def _is_for_everyone(effect: Effect) -> bool:
    """The mesh may have been large for only a part of an event."""
    return type(effect) is Send and effect.to == EVERYONE
