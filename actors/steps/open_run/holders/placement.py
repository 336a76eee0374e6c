"""Who computes which stage in a run with holders."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.flow_orders import MOST_STAGE_SEATS
from actors.steps.open_run.holders.custody import HolderCustody
from actors.steps.open_run.holders.founder_moves import OPEN_GAIN, founder_move
from actors.steps.open_run.trust.roles import HOLDER, is_contributor, is_holder
from actors.steps.shared.placement_policy import MIN_GAIN, Move, PlacementPolicy
from actors.steps.shared.step_state import StepContext


class HolderPlacement(PlacementPolicy):
    """Holders stay with their stages, contributors move for speed, and founders go where contributors lack."""

    def __init__(self, context: StepContext, custody: HolderCustody) -> None:
        self._context = context
        self._custody = custody

    def role_of(self, peer: str) -> str:
        return HOLDER if is_holder(self._context, peer) else ""

    # Spares

    def first_spares(self, reports: Mapping[str, MemberReport]) -> set[str]:
        """The holders begin the run with the other founders."""
        return {peer for peer, report in reports.items() if report.spare}

    def unasked_spares(self) -> set[str]:
        """Before the first decision, each founder knows only its own role."""
        context = self._context
        if context.decision.view_number != 0:
            return set()
        founders = set(context.decision.view.peers)
        return founders if context.process.spare else founders - {context.me.peer_id}

    def counted_spares(self, spares: set[str]) -> set[str]:
        """A holder that is away is replaced."""
        return spares & self._context.peers.reachable

    def spares_needed(self, stage: int) -> int:
        return self._context.setup.layout.holders_of(stage)

    def without_last_resorts(self, workers: list[str]) -> list[str]:
        """Any other worker may have a GPU, also if it is a spare."""
        context = self._context
        stages = {peer: member.stage for peer in workers if (member := context.view.member(peer)) is not None}
        holders = {peer for peer in context.decision.spares if is_holder(context, peer)}
        computed = {stages.get(peer) for peer in workers if peer not in holders}
        return [peer for peer in workers if peer not in holders or stages.get(peer) not in computed]

    # Newcomers and moves

    def full_stages(self, newcomer: str, sizes: Mapping[int, int]) -> list[int]:
        if not is_contributor(self._context, newcomer):
            return []
        return [stage for stage, size in sizes.items() if size >= MOST_STAGE_SEATS]

    def may_move(self, peer: str) -> bool:
        return not is_holder(self._context, peer)

    def moves_for_speed(self, peer: str) -> bool:
        """Founders follow `founder_move` instead, since strangers never stop coming and going."""
        return is_contributor(self._context, peer)

    @property
    def min_gain(self) -> float:
        return OPEN_GAIN if self._context.trust.weighs_site_links else MIN_GAIN

    def priority_move(self, ready: Collection[str], *, spent: bool, left_out: Collection[str]) -> Move | None:
        return founder_move(self._context, ready, self._custody.understaffed_since, spent=spent, left_out=left_out)
