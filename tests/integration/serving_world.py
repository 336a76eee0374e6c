"""Whole participants in virtual time that answer requests with the real engine."""

from __future__ import annotations

from actors.inference.generating_shard import GeneratingShard
from actors.inference.serving.events import Requested
from actors.inference.serving_setup import kept_channels
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.generation.engine import ServingEngine
from sharding.local_config import LocalConfig
from sharding.sections import Sections
from tests.actors.inference.serving.world import Stream
from tests.worlds.runtime.generating_shards import inference_of
from tests.worlds.runtime.numpy_shards import NumpyShardGroup
from tests.worlds.runtime.world import RuntimeWorld

BATCH_S = 0.01
LOCAL = LocalConfig(device="cpu", zero_stage=0)


def engine_of(spec, seed):
    settings = EngineSpec(**Sections.taken_from(spec, local=LOCAL), stage=spec.stage)
    engine = ServingEngine(settings, kept_channels(spec)) if spec.serve.only else StageEngine(settings)
    engine.export_gradient = getattr(engine, "export_gradient", tuple)  # the simulated shards ask for its length
    return engine


class GeneratingShards(NumpyShardGroup):
    """Does what `ShardActor` does for generation."""

    def __init__(self, spec, *arguments):
        super().__init__(spec, *arguments)
        self.extension = GeneratingShard(spec, LOCAL)
        self.extension.attach(self.engine)

    def call(self, call):
        return self._do(BATCH_S, lambda: [self.extension.execute(call)])


class ServingWorld(RuntimeWorld):
    """One that trains needs the fixture `one_rank`."""

    def __init__(self, seed, layout, spec, tokens=None):
        seams = {"engine": engine_of, "tokens": lambda: tokens, "shards": GeneratingShards}
        super().__init__(seed, layout, spec, compute_s=0.1, **seams)
        if spec.serve.only:  # it commits nothing
            self.liveness.check = lambda *_: None

    def ask(self, name, request):
        home, stream = self.named(name), Stream()
        home.inside(inference_of(home.runtime).serving.ask, lambda key: Requested(key, request), stream.replies.append)
        return stream

    def until_ready(self):
        def is_ready(home):
            situation = inference_of(home.runtime).serving.protocol.context.situation if home.runtime else None
            return situation is not None and situation.view.number > 0 and min(situation.stage, situation.held) >= 0

        self.until(lambda: all(map(is_ready, self.up())), 200, "all participants")
        self.run(1)

    def until_answered(self, *streams):
        self.until(lambda: all(stream.has_ended for stream in streams), 500, "the answers")
