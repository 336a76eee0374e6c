"""One rank of the shipped configs with expert and context parallelism, on a hollow card with an H100's memory."""

from __future__ import annotations

import pytest

from actors.shards.memory_fit import most_in_flight, participant_memory
from sharding.plan.gradient_sums import gradient_sums
from sharding.plan.keeping import TokenBytes, room_on_card
from sharding.plan.memory import Microbatches
from tests.sharding.gpu.hollow.real_size import node_spec
from tests.sharding.gpu.test_hollow_card import card

__all__ = ["card"]
pytestmark = [pytest.mark.slow, pytest.mark.connected, pytest.mark.large]

CARD_BYTES = round(79.1 * 2**30)


@pytest.mark.parametrize(("name", "stage"), [("experts_30b.yaml", 0), ("experts_30b.yaml", 3), ("long_8b.yaml", 0)])
def test_a_card_holds_its_stage_and_takes_the_memory_of_the_plan(card, name, stage):
    spec = node_spec(name, stage, "node")
    needed = participant_memory(spec).gpu.total
    room = room_on_card(CARD_BYTES, needed)
    sums = gradient_sums(spec.model, spec.stage, spec.local, room)
    work = Microbatches(spec.train.microbatch_size, spec.train.seq_len, most_in_flight(spec))
    # Each microbatch gets all the room that is left, also where an even share would be less than a block.
    sizes = TokenBytes.of(spec.model, spec.stage, spec.local, work)
    planned = needed + sums.nbytes
    for _ in range(1 if spec.stage.head else work.in_flight):
        planned += sizes.keeping(spec.local.rank_tokens(work.sequences, work.tokens), needed + room - planned).nbytes

    rank = card.run("node_stage", name, str(stage), HOLLOW_REAL_SIZE=str(CARD_BYTES), HOLLOW_ALONE="1")
    assert rank["is_whole"] and sums.is_whole
    assert rank["next passes"]["card_peak"] < CARD_BYTES
    assert rank["next passes"]["card_peak"] == pytest.approx(planned, rel=0.1)
