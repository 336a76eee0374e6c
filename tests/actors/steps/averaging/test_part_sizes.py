"""With local steps, the part of a replica that has come late in a round is no measure for the others."""

from __future__ import annotations

import pytest

from actors.steps.averaging.messages import PartSize
from actors.steps.averaging.part_sizes import PartSizes
from sharding.config import AveragingConfig
from tests.actors.steps.support.parts import context


def judged(*parts: PartSize) -> tuple[tuple[str, ...] | None, list[str]]:
    """Return whom the replica with the first part refuses, and whose part it disputes."""
    disputed, group = [], ("s0a", "s0b", "s0c")[: len(parts)]
    one = context("s0a", (len(parts),), steps=99, num_microbatches=16, averaging=AveragingConfig(32, growth=0.0))
    sizes = PartSizes(one, pytest.fail, disputed.append)
    sizes.begin(group, parts[0], {}, sum(one.count for one in parts))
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
