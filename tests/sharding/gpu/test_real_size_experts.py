"""One rank of the first and of the last stage of experts_30b.yaml, on a hollow card with an H100's memory."""

from __future__ import annotations

import pytest

from actors.shards.memory_fit import most_in_flight, participant_memory
from sharding.plan.gradient_sums import gradient_sums
from sharding.plan.keeping import TokenBytes, room_on_card
from sharding.plan.memory import Microbatches
from tests.sharding.gpu.hollow.real_size import experts_spec
from tests.sharding.gpu.test_hollow_card import card

__all__ = ["card"]
pytestmark = [pytest.mark.slow, pytest.mark.connected, pytest.mark.large]

CARD_BYTES = round(79.1 * 2**30)


@pytest.mark.parametrize("stage", [0, 3])
def test_a_card_holds_its_stage_and_takes_the_memory_of_the_plan(card, stage):
    spec = experts_spec(stage, "node")
    needed = participant_memory(spec).gpu.total
    room = room_on_card(CARD_BYTES, needed)
    sums = gradient_sums(spec.model, spec.stage, spec.local, room)
    work = Microbatches(spec.train.microbatch_size, spec.train.seq_len, most_in_flight(spec))
    # The first microbatch gets all the room that is left, also where an even share would be less than a block.
    tokens = work.sequences // spec.local.data_parallel * work.tokens
    kept = TokenBytes.of(spec.model, spec.stage, spec.local, work).keeping(tokens, room - sums.nbytes)

    rank = card.run("experts_stage", str(stage), HOLLOW_REAL_SIZE=str(CARD_BYTES), HOLLOW_ALONE="1")
    assert rank["is_whole"] and sums.is_whole
    assert rank["next passes"]["card_peak"] < CARD_BYTES
    assert rank["next passes"]["card_peak"] == pytest.approx(needed + sums.nbytes + kept.nbytes, rel=0.1)
