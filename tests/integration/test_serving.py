"""Generation with gossip, links, changes of view and the real engine."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.inference.serving.requests import Reason, Request
from actors.interface.serve_config import ServeConfig
from actors.steps.shared import effects
from checkpoint.config import CheckpointConfig
from sharding.config import AveragingConfig, ModelConfig, OptimizerConfig
from tests.integration.serving_world import ServingWorld
from tests.sharding.generation.pipeline import plain_answers, prompts_for
from tests.sharding.support.engines import one_rank as one_rank
from tests.worlds.runtime.numpy_model import CountingTokens, base_spec

pytestmark = pytest.mark.slow
MODEL = ModelConfig(vocab_size=11, hidden_size=16, num_layers=3, num_heads=2, num_kv_heads=1, intermediate_size=16)
SERVING = replace(base_spec(3, 2), model=MODEL, serve=ServeConfig(only=True, max_context=400, prefix_cache_s=5))


def caches(world):
    return [len(home.shards.extension._generator._decoder.sequences) for home in world.up()]


def test_answers_equal_the_plain_models_among_others_and_when_a_replica_dies():
    prompts = prompts_for(MODEL, 1, 2, 3, 5, 8, 13, 21, 300)
    with ServingWorld(1, [2, 2, 2], SERVING) as world:
        world.until_ready()
        sampled = Request((1, 2), 24, temperature=1.5, top_p=0.9, seed=5)
        alone = world.ask("s0r0", sampled)
        world.until_answered(alone)
        streams = [world.ask("s2r0", sampled), *(world.ask("s0r0", Request(tuple(one), 24)) for one in prompts)]
        world.until(lambda: all(stream.ids for stream in streams), 60)
        assert {stream.updates[0].route[1].name for stream in streams} == {"s1r0", "s1r1"}
        world.crash(world.named(streams[0].updates[-1].route[1].name))
        world.until_answered(*streams)
        assert [stream.ids for stream in streams] == [alone.ids, *plain_answers(MODEL, prompts, 24)]
        assert streams[0].updates[0].route != streams[0].updates[-1].route
        world.run(7)
        assert caches(world) == [0] * 5
        assert not any(home.runtime.log.records for home in world.up())


@pytest.mark.parametrize(("codec", "temperature"), [("dense", 0.0), ("int8", 0.01)])
def test_a_cache_drafts_and_a_death_change_no_token_of_a_second_turn(codec, temperature):
    with ServingWorld(
        4, [2, 2, 2], replace(SERVING, serve=ServeConfig(only=True, max_context=400, codec=codec))
    ) as world:
        world.until_ready()
        request = Request(tuple(prompts_for(MODEL, 70)[0]), 40, temperature=temperature, seed=1)
        world.until_answered(first := world.ask("s0r0", request))
        request = replace(request, prompt=(*request.prompt, *first.ids, 3))
        world.until_answered(plain := world.ask("s0r0", replace(request, uses_cache=False, max_drafts=0)))
        second = world.ask("s0r0", request)
        world.until(lambda: second.ids, 60)
        world.crash(world.named(second.updates[0].route[1].name))
        world.until_answered(second)
        assert second.ids == plain.ids and len(second.updates) < len(plain.updates)
        assert second.updates[0].cached_tokens == 109 and second.updates[0].route != second.updates[-1].route


@pytest.mark.usefixtures("one_rank")
def test_a_guest_fetches_a_stage_of_a_checkpoint_and_takes_over_from_one_that_leaves(tmp_path):
    spec = replace(base_spec(2, 1, steps=2), model=MODEL, checkpoint=CheckpointConfig(url=str(tmp_path)))
    with ServingWorld(2, [1, 1], spec, CountingTokens(spec)) as world:
        world.until(lambda: world.liveness.finished, 200)
        trained = {name: one for home in world.up() for name, one in home.shards.engine.full_parameters()}
    resumed = CheckpointConfig(resume=str(tmp_path), resume_commit=2, resume_timeline=0)
    with ServingWorld(2, [1, 1, 1], replace(SERVING, layout=base_spec(3, 1).layout, checkpoint=resumed)) as world:
        world.until_ready()
        newcomer = world.arrive("new", checkpoint=replace(resumed, resume=""))
        world.until_ready()
        assert any(event.name == "StateFetched" for _, event in newcomer.runtime.log.events)
        leaver = world.named(f"s{newcomer.participant.stage}r0")
        leaver.inside(leaver.runtime.leave, "a test")
        stream = world.ask("new", Request((3, 4), 40))
        world.until_answered(stream)
        assert [stream.ids] == plain_answers(MODEL, [[3, 4]], 40, values=trained)
        assert "new" in {hop.name for hop in stream.updates[-1].route}
        world.until(lambda: leaver.gone, 100, "its end")
        world.crash(world.named(f"s{(newcomer.participant.stage + 1) % 3}r0"))
        world.run(2)
        refused = world.ask("new", Request((3,), 4))
        world.run(0.5)
        assert refused.refusal.reason is Reason.STAGE_MISSING


@pytest.mark.usefixtures("one_rank")
@pytest.mark.parametrize("interval", [1, 2], ids=["exact", "local steps"])
def test_a_run_that_trains_answers_from_one_commit_and_keeps_its_losses(interval):
    train = {"steps": 8, "num_microbatches": 2, "validate_every": 0, "local_snapshot_interval": 0}
    settings = {"optimizer": OptimizerConfig(lr=0.1, warmup_steps=0), "averaging": AveragingConfig(interval=interval)}
    spec = replace(
        base_spec(2, 1, **train), model=MODEL, serve=ServeConfig(while_training=True, max_context=64), **settings
    )
    weights, losses, streams = {}, [], []

    def note_weights(home, effect):
        if isinstance(effect, effects.ApplyUpdate):
            found = {name: one.clone() for name, one in home.shards.engine.full_parameters()}
            weights.setdefault(effect.step, {}).update(found)

    for asks in (False, True):
        with ServingWorld(3, [1, 1], spec, CountingTokens(spec)) as world:
            world.watch, first = note_weights, world.named("s0r0")
            world.until(lambda first=first: first.participant is not None and first.participant.commit >= 1, 200)
            while asks and first.participant.commit < 4:
                streams.append(world.ask("s0r0", Request((1, 2, 3), 6)))
                world.run(0.3)
            world.until(lambda first=first: first.participant.finished, 500)
            losses.append([(record.loss, record.hashes) for record in first.runtime.log.records])
    assert losses[0] == losses[1]
    commits = [{update.commit for update in stream.updates} for stream in streams]
    assert len(set.union(*commits)) > 1
    for stream, (commit,) in zip(streams, commits, strict=True):
        assert [stream.ids] == plain_answers(MODEL, [[1, 2, 3]], 6, values=weights[commit])
