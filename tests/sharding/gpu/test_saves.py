"""What a single mock card copies for its saves."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from actors.shards.shard import Shard
from actors.steps.shared import effects
from sharding.engine import named_state
from tests.actors.shards.saving_ranks import COMMIT, Rank, digests, participant, with_store
from tests.sharding.gpu.processes import on_gpus


def saved_together(gpu, rank, rendezvous):
    folder = Path(rendezvous).parent
    spec = with_store(participant("adamw/zero1", 1, folder), "plain")
    spec = replace(spec, local=replace(spec.local, device="cuda"))
    alone = Rank(0, 1, folder)
    engine = alone.engine(spec)
    alone.train(engine, 0)
    before = digests(engine)
    shard = Shard(spec, 0, engine)
    saves = [effects.SaveSnapshot(0, COMMIT), effects.SavePart(0, COMMIT, 0, 1)]
    with mock.patch.object(named_state, "moved", wraps=named_state.moved) as copies:
        for save in saves:
            shard.execute(save)
        shard.execute(effects.ApplyUpdate(2, engine.export_gradient(), 1.0))
        answers = [type(shard.finish(save)).__name__ for save in saves]
    copied = sum(call.args[0].numel() for call in copies.call_args_list)
    alone.load(spec, engine, "snapshot")
    return answers, copied / engine.parameters_count, digests(engine) == before


@pytest.mark.slow
def test_a_snapshot_and_a_checkpoint_of_one_step_take_weights_and_moments_off_the_card_once():
    assert on_gpus(saved_together) == [(["NoneType", "PartSaved"], 3, True)]
