"""With local steps, the size of a part depends on how much of the round its replica has done."""

from __future__ import annotations

import pytest

from actors.steps.averaging.messages import PartSize
from actors.steps.checks.part_sizes import PartSizes, largest_like
from sharding.config import AveragingConfig
from tests.actors.steps.support.parts import context


def judged(
    *parts: PartSize, work: dict | None = None, rounds_before: int = 0
) -> tuple[tuple[str, ...] | None, list[str]]:
    """Return whom the replica with the first part refuses, and whose part it disputes."""
    disputed, group = [], ("s0a", "s0b", "s0c")[: len(parts)]
    one = context("s0a", (len(parts),), steps=99, num_microbatches=16, averaging=AveragingConfig(32, growth=0.0))
    sizes = PartSizes(one, pytest.fail, disputed.append)
    total = sum(one.count for one in parts)
    for _ in range(rounds_before):
        sizes.begin(group, parts[0], {}, total)
        sizes.accept("average", 1.0)
        sizes.committed("average")
        sizes.forget_step()
    sizes.begin(group, parts[0], work or {}, total)
    for peer, part in zip(group[1:], parts[1:], strict=True):
        sizes.declare(peer, part)
    return sizes.refused(), disputed


def test_late_newcomers_do_not_accuse_a_replica_that_has_worked_for_the_whole_round() -> None:
    late, whole = PartSize(16, 1e-3), PartSize(480, 1.0)
    assert judged(late, whole) == judged(late, late, whole) == (None, [])


def test_replicas_that_have_worked_for_the_whole_round_judge_from_the_first_one_on() -> None:
    honest, hundredfold = PartSize(160, 1.0), PartSize(160, 100.0)
    assert judged(honest, hundredfold) == (None, ["s0b"])
    assert judged(honest, honest, hundredfold) == (("s0c",), [])


def test_a_replica_without_momentum_allows_for_the_longer_steps_of_the_other_one() -> None:
    own, other = PartSize(160, 1.0), PartSize(160, 12.0)
    assert judged(own, other) == (None, [])
    assert judged(own, other, rounds_before=1) == (None, ["s0b"])


def part(count: int, steps: int, length: int = 32, times: float = 1.0) -> PartSize:
    """Return the part of a replica whose weights move by 1 in each of its steps, always in the same direction."""
    return PartSize(count, times * steps * count / (16 * length), steps, length)


def test_a_fast_replica_beside_slow_ones_is_accepted_unless_it_inflates_its_part() -> None:
    slow, fast = part(4, 2), part(504, 32)
    assert judged(slow, slow, fast, rounds_before=2) == judged(slow, fast, rounds_before=2) == (None, [])
    assert judged(fast, slow, slow, rounds_before=2) == (None, [])
    assert judged(slow, slow, part(504, 32, times=10), rounds_before=2) == (("s0c",), [])


def test_a_short_round_does_not_widen_the_limit_of_a_full_one() -> None:
    assert largest_like(part(8, 1, length=1), 256, 32, 32) == pytest.approx(16.0)  # half of 32 steps


def test_nobody_gets_a_wider_limit_by_declaring_more_steps_or_a_shorter_round() -> None:
    honest = part(240, 15)
    assert judged(honest, honest, PartSize(32, 50.0, 10_000, 1))[0] == ("s0c",)
    slow, work = part(16, 1), {"s0a": range(16), "s0b": range(16, 32), "s0c": range(32, 48)}
    assert judged(slow, slow, part(16, 16), work=work, rounds_before=2)[0] == ("s0c",)
