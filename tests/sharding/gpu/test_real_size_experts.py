"""The first and the last stage of experts_30b.yaml, on hollow cards with an H100's memory. The others are smaller."""

from __future__ import annotations

import pytest

from actors.shards.memory_fit import most_in_flight, participant_memory
from orchestrator.config.loading import as_yaml, load
from sharding.plan.keeping import planned_keeping, room_on_card
from sharding.plan.memory import Microbatches
from sharding.plan.rank_traffic import rank_traffic
from tests.sharding.gpu.hollow.real_size import RUNS, stored_spec
from tests.sharding.gpu.test_hollow_card import card

__all__ = ["card"]
pytestmark = [pytest.mark.slow, pytest.mark.connected, pytest.mark.large]

CARD_BYTES = round(79.1 * 2**30)


@pytest.mark.parametrize("stage", [0, 3])
def test_a_card_holds_its_stage_and_takes_the_memory_of_the_plan(card, stage, tmp_path):
    file = tmp_path / "run.yaml"
    file.write_text(as_yaml(load(str(RUNS / "experts_30b.yaml"), ["local.device=cuda"])))
    spec = stored_spec(file, stage, "node")
    needed = participant_memory(spec).gpu.total
    room = room_on_card(CARD_BYTES, needed)
    work = Microbatches(spec.train.microbatch_size, spec.train.seq_len, most_in_flight(spec))
    sums = rank_traffic(spec.model, spec.stage, spec.optimizer, spec.local, work, room).sums
    keeping = planned_keeping(spec.model, spec.stage, spec.local, work, room - sums.nbytes)
    planned = needed + sums.nbytes + keeping.nbytes * (1 if spec.stage.head else work.in_flight)

    ranks = card.run("experts_stage", str(file), str(stage), cards=spec.local.world_size, HOLLOW_REAL_SIZE=str(CARD_BYTES))
    print(needed, sums, keeping, planned, ranks[0], [r["s"] for r in ranks])
    assert [rank["is_whole"] for rank in ranks] == [sums.is_whole] * 8
    peak = max(rank["next passes"]["card_peak"] for rank in ranks)
    assert peak < CARD_BYTES
    assert peak == pytest.approx(planned, rel=0.1)
