"""Says which work a member confirms in its *receipt* for a step. Pure functions; `proof.py` signs and verifies it.

A participant signs the microbatches that it has counted in a step, and with whom in the stages beside it has shared
each. So it needs to know nothing about others, and anyone with the step's record can check it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

Work = Mapping[str, tuple[int, ...]]
"""Peer id -> the microbatches that it has counted in a step, in their order."""


def seen_work(me: str, stage: int, routes: Mapping[int, Sequence[str]], *, whole_routes: bool = False) -> Work:
    """Return what a participant signs. `routes`: each microbatch that it has counted -> its replicas, by stage.

    In a flowing round, the last stage signs `whole_routes`, since a member's neighbours may all be lost.
    """
    seen: dict[str, list[int]] = {me: []}
    for index in sorted(routes):
        for peer in routes[index][0 if whole_routes else max(0, stage - 1) : stage + 2]:
            seen.setdefault(peer, []).append(index)
    return {peer: tuple(indices) for peer, indices in seen.items()}


def expected_work(
    work: Work, stages: Mapping[str, int], peers: Iterable[str], *, flows: bool = False
) -> dict[str, Work]:
    """Return what each of some peers has signed if all of `work` is true. `stages`: peer id -> its stage."""
    count = max(stages.values(), default=0) + 1
    routes: dict[int, list[str]] = {}
    for peer, indices in work.items():
        if peer not in stages:
            continue
        for index in indices:
            routes.setdefault(index, [""] * count)[stages[peer]] = peer
    return {
        peer: seen_work(
            peer,
            stages[peer],
            {index: routes[index] for index in work.get(peer, ())},
            whole_routes=flows and stages[peer] == count - 1,
        )
        for peer in peers
        if peer in stages
    }
