"""The policy for who computes which stage: spares, the stage of a newcomer, and moves between stages.

A *spare* follows its stage but gets no microbatches while other replicas do. A *move* gives a member another stage, for
example the slowest one. The protocol asks `context.placement`. See `policies.py` for how an extension supplies its own
answers.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from actors.steps.consensus.decision import MemberReport

MIN_GAIN = 1.2
"""A move must make the run faster by this factor, as predicted from measured speeds."""


@dataclass(frozen=True)
class Move:
    """One replica changes its stage."""

    peer: str
    source: int
    target: int
    before: float
    """Tokens/s of the slowest stage."""
    after: float
    """The predicted tokens/s of the slowest stage after the move."""


class PlacementPolicy:
    """Any member may compute any stage, and spares come after the run has begun. `open_run/holders/` overrides it."""

    def role_of(self, peer: str) -> str:
        """Return the word that users see in place of the speed of a member that is not there to compute, if any."""
        return ""

    # Spares

    def first_spares(self, reports: Mapping[str, MemberReport]) -> set[str]:
        """Return the founders that the first decision makes spares."""
        return set()

    def unasked_spares(self) -> set[str]:
        """Return those whom a proposal may make spares although this voter has no request of theirs."""
        return set()

    def counted_spares(self, spares: set[str]) -> set[str]:
        """Return the spares that count when a new one is given the stage that has the fewest."""
        return spares

    def spares_needed(self, stage: int) -> int:
        """Return how many spares a stage gets before further ones are spread evenly."""
        return 0

    def without_last_resorts(self, workers: list[str]) -> list[str]:
        """Return these workers without those that compute only if no other one of their stage does."""
        return workers

    # Newcomers and moves

    def full_stages(self, newcomer: str, sizes: Mapping[int, int]) -> list[int]:
        """Return the stages that a newcomer gets only if it can get no other. `sizes` has their replicas."""
        return []

    def may_move(self, peer: str) -> bool:
        """Whether a member may be given another stage, for whatever reason."""
        return True

    def moves_for_speed(self, peer: str) -> bool:
        """Whether a member may be the one that `due_move` sends to the slowest stage."""
        return True

    @property
    def min_gain(self) -> float:
        """The factor by which such a move must make the run faster, since it costs the transfer of a state."""
        return MIN_GAIN

    def priority_move(self, ready: Collection[str], *, spent: bool, left_out: Collection[str]) -> Move | None:
        """Return a move that goes before those for speed, and need not wait until the members have stayed the same.

        Args:
            ready: the members that have the step's parameters and may work, with the spares.
            spent: whether the round has begun, so that a move loses work.
            left_out: the members that the leader has excluded from the round.
        """
        return None
