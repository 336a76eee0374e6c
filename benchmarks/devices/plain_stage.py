"""The same microbatch through a ShardActor, without Ray's calls, and through the stage in plain torch."""

from __future__ import annotations

import numpy as np
import torch

from actors.shards.actor_signals import IdleWorker
from actors.shards.process import ShardProcess
from actors.steps.shared.shard_jobs import Job, JobKind, Purpose
from benchmarks.devices.activations import encoded, random_activation
from benchmarks.devices.rank_settings import RankSettings
from orchestrator.config.loading import load
from orchestrator.run.participants.specs import initial_specs
from sharding.model.interface import StageModule


class ShardCalls:
    """A ShardActor in this process, which serves a stage between two others.

    Args:
        settings: model and size of the microbatches.
    """

    def __init__(self, settings: RankSettings) -> None:
        given = ["run_id=bench", "layout.replicas=1", f"layout.stages={settings.stages}", "codec.name=dense"]
        model = {name: value for name, value in vars(settings.model).items() if name != "preset"}
        given += [f"train.microbatch_size={settings.batch}", f"train.seq_len={settings.tokens}"]
        given += [f"local.threads={settings.local.threads}", f"local.device={settings.local.device}"]
        config = load(None, given, stored=[{"model": model}])
        spec = initial_specs(config)[settings.stages // 2]
        self._shard = ShardProcess(spec, 0, "", IdleWorker())
        self._shard.build()
        self.device = settings.local.device
        self._x = encoded(random_activation(settings), settings)
        self._labels = np.zeros((settings.batch, settings.tokens), np.int32)
        self._step = 0

    def run(self) -> None:
        """Compute a microbatch, forward and backward, and accumulate its gradient."""
        self._step += 1
        for kind, tensors in ((JobKind.FORWARD, (*self._x, self._labels)), (JobKind.BACKWARD, self._x)):
            self._shard.run(Job(kind, self._step, 0, Purpose.TRAIN, ()), tensors)


class PlainStage:
    """A stage whose gradients torch accumulates.

    Args:
        stage: with the parameters.
        settings: size of the microbatches.
    """

    def __init__(self, stage: StageModule, settings: RankSettings) -> None:
        self._stage = stage
        self._x = random_activation(settings).to(settings.local.device)

    def run(self) -> None:
        """Compute a microbatch, forward and backward."""
        x = self._x.detach().requires_grad_(True)
        y = self._stage(x)
        torch.autograd.backward(y, self._x)
        if x.device.type == "cuda":
            torch.cuda.synchronize()
