"""Local steps with all replicas computed together. Up to rounding, it trains as `tessera reference` does.

It follows only a trial's routes: every replica has the same work, and nothing is dropped. A *wave* has one microbatch
for each replica. In a flowing round, the first half of a step's waves is *early*: they cross all stages but the last
before the inner step of the step before.

Legend: R replicas, B rows, T tokens, D hidden size, P the parameters of a stage.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils import parameters_to_vector

from actors.steps.averaging.in_process import sum_of_replicas
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.trial.stacked_optimizer import inner_optimizers
from orchestrator.planning.trial.stacked_stage import stacked_stage
from orchestrator.run.reference.flowing import Part, clipped_average
from orchestrator.run.reference.routes import RoundRoutes, Route
from orchestrator.run.reference.training import ReplayedStep, Sample
from sharding.codecs.base import Known
from sharding.codecs.boundary import build_boundaries
from sharding.codecs.gradient_layout import gradient_layout
from sharding.codecs.learning import LearnedPrediction
from sharding.codecs.learning_steps import collects_sums
from sharding.codecs.whole_model import Crossing
from sharding.model.interface import StageModule
from sharding.model.loss import mean_cross_entropy
from sharding.model.stage import build_stage
from sharding.optimizers.plain_outer import build_outer_optimizer
from sharding.plan.codec_steps import Coding
from sharding.plan.partition import StageSpec, partition
from sharding.plan.rounds import stage_clip_factor


class _Stage:
    """The replicas of a stage, and the weights with which their round has begun."""

    def __init__(self, config: RunConfig, spec: StageSpec, device: str) -> None:
        self._config = config
        self._spec = spec
        self.common = build_stage(config.model, spec, config.train.seed, device)
        """A plain stage with the weights of the last outer step."""
        self.stacked = stacked_stage(self.common, config.layout.replicas)
        self.trained = {name: value for name, value in self.common.named_parameters() if value.requires_grad}
        self._stacks = {name: self.stacked.get_parameter(name) for name in self.trained}
        self._optimizer = inner_optimizers(self._stacks, config.optimizer, config.model)
        self._start_P = parameters_to_vector(self.trained.values()).detach().cpu()
        shapes = {name: tuple(parameter.shape) for name, parameter in self.trained.items()}
        self._outer = build_outer_optimizer(config.averaging, self._start_P, shapes)

    def inner_step(self, lr: float) -> None:
        """Clip each replica's gradient by itself, and update."""
        gradients = [stack.grad.flatten(1) for stack in self._stacks.values() if stack.grad is not None]
        norms_R = torch.stack([gradient.norm(dim=1) for gradient in gradients]).norm(dim=0)
        limit = self._config.optimizer.max_grad_norm
        factors_R = norms_R.new_tensor(
            [stage_clip_factor(norm, limit, self._config.layout.stages) for norm in norms_R.tolist()]
        )
        for gradient in gradients:
            gradient.mul_(factors_R[:, None])
        self._optimizer.step(lr)

    @torch.no_grad()
    def outer_step(self, round_: RoundRoutes) -> None:
        """Average the replicas' changes, and begin the next round."""
        config = self._config
        changes_RP = self._start_P - torch.cat([stack.flatten(1) for stack in self._stacks.values()], 1).cpu()
        average_P = self._average(changes_RP, round_)
        self._outer.step(average_P, config.averaging, len(round_.steps))
        self._publish()

    def _average(self, changes_RP: Tensor, round_: RoundRoutes) -> Tensor:
        config = self._config
        bits = config.averaging.bits
        changes = {str(replica): change_P for replica, change_P in enumerate(changes_RP)}
        if not changes_RP.isfinite().all():  # the next loss shows that the training has diverged
            return changes_RP.mean(0)
        if round_.trace is None:
            shares = [(changes[name] * (1 / len(changes))).numpy() for name in sorted(changes)]
            layout = gradient_layout(config.model, self._spec)
            return torch.from_numpy(sum_of_replicas(shares, bits, round_.first, layout).average)
        parts = {name: Part(change_P, 1) for name, change_P in changes.items()}
        layout = gradient_layout(config.model, self._spec, config.codec)
        return clipped_average(parts, [round_.trace.averages[self._spec.index]], layout, bits, round_.first)

    def _pieces(self, vector_P: Tensor) -> Sequence[Tensor]:
        return torch.split(vector_P, [parameter.numel() for parameter in self.trained.values()])

    @torch.no_grad()
    def _publish(self) -> None:
        for (name, parameter), piece in zip(self.trained.items(), self._pieces(self._start_P), strict=True):
            parameter.copy_(piece.view_as(parameter))
            self._stacks[name].copy_(parameter)

    def state_dict(self) -> dict[str, Any]:
        return {"start": self._start_P, "outer": self._outer.state_dict(), "inner": self._optimizer.state_dict()}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        self._start_P.copy_(saved["start"])
        self._outer.load_state_dict(saved["outer"])
        self._optimizer.load_state_dict(saved["inner"])
        self._publish()


@dataclass
class _Batch:
    """Waves that are computed at once."""

    inputs: Tensor
    labels: Tensor
    replicas: list[Tensor]
    """For each stage, the replica of each row."""
    early_outputs: list[Tensor] = field(default_factory=list)
    """What each stage has computed for the first rows, before its inner step."""

    @classmethod
    def of(cls, samples: Sequence[Sample], routes: Sequence[Route]) -> _Batch:
        inputs_BT = torch.cat([sample.inputs for sample in samples])
        numbers = torch.tensor([[int(name) for name in route] for route in routes]).to(inputs_BT.device)
        replicas = numbers.repeat_interleave(len(samples[0].inputs), 0).unbind(1)
        return cls(inputs_BT, torch.cat([sample.labels for sample in samples]), list(replicas))


def _forward(stage: StageModule, x: Tensor, labels_BT: Tensor) -> Tensor:
    y: Tensor = stage(x, context=stage.context_of(labels_BT.cpu().numpy(), str(labels_BT.device)))
    return y


class StackedReplicas:
    """A `Learner` that takes local steps along `regular_routes` or `flowing_routes`.

    Args:
        config: of a trial's training. A step has an even number of waves.
        rounds: all its rounds, in order.
        device: where the replicas compute. As in a run, the processor averages.
    """

    def __init__(self, config: RunConfig, rounds: Iterable[RoundRoutes], device: str = "cpu") -> None:
        assert config.train.num_microbatches % (2 * config.layout.replicas) == 0
        specs = partition(config.model, config.layout.stages, config.layout.layers_per_stage)
        self._config = config
        self._steering = config.steering
        self._stages = [_Stage(config, spec, device) for spec in specs]
        self._crossings = list(
            map(Crossing, build_boundaries(config.codec, config.model, len(specs), config.averaging))
        )
        self._rounds = iter(rounds)
        self._round = next(self._rounds)
        self._step = 0

    def begin_step(self, step: int) -> range:
        """Return the steps of the round that the step begins."""
        self._step = step
        while step >= self._round.steps.stop and (later := next(self._rounds, None)):
            self._round = later
        if step not in self._round.steps:
            return range(step, step + 1)
        return self._round.steps if step == self._round.first else range(0)

    def logits(self, inputs: Tensor, labels: Tensor, coding: Coding, index: int | None) -> Tensor:
        """Run held-out rows through the weights of the last outer step."""
        x = inputs
        for stage, crossing in zip(self._stages, self._crossings, strict=False):
            crossing.coding = coding
            x = crossing(_forward(stage.common, x, labels), Known.of(labels))
        return _forward(self._stages[-1].common, x, labels)

    def update(self, lr: float | None) -> float:
        """Never called, since `replay` takes every step."""
        raise AssertionError

    def replay(self, sample_of: Callable[[int, int], Sample]) -> ReplayedStep:
        """Train the step that has begun. Its inner step waits for the next one's early waves, unless the round ends."""
        began = time.perf_counter()
        step = self._step
        for crossing in self._crossings:
            crossing.coding = Coding.CODEC
            crossing.collects = collects_sums(self._config.averaging, step)
        batches = self._batches(sample_of)
        if step > self._round.first:
            if self._round.trace is not None:
                for batch in batches:
                    self._send_early(batch)
            self._inner_steps(step - 1)
        loss = math.fsum(self._learn(batch, len(batches)) for batch in batches) / len(batches)
        if step == self._round.steps[-1]:
            self._inner_steps(step)
            for stage in self._stages:
                stage.outer_step(self._round)
            for crossing in self._crossings:
                crossing.finish_step()
        return ReplayedStep(loss, 0.0, time.perf_counter() - began)

    def _batches(self, sample_of: Callable[[int, int], Sample]) -> list[_Batch]:
        """Each has a wave of the step's first half, and then one of its second."""
        routes = self._round.routes[self._step - self._round.first]
        half = len(routes) // 2
        replicas = self._config.layout.replicas
        batches = []
        for first in range(0, half, replicas):
            indices = [*range(first, first + replicas), *range(half + first, half + first + replicas)]
            samples = [sample_of(self._step, index) for index in indices]
            batches.append(_Batch.of(samples, [routes[index] for index in indices]))
        return batches

    @torch.no_grad()
    def _send_early(self, batch: _Batch) -> None:
        rows = len(batch.inputs) // 2
        x = batch.inputs[:rows]
        for number in range(len(self._crossings)):
            if number:
                x = self._crossings[number - 1](x, Known.of(batch.labels[:rows]))
            x = self._output(number, x, batch)
            batch.early_outputs.append(x)

    def _learn(self, batch: _Batch, batches: int) -> float:
        """Add a batch's gradients, and return its loss."""
        known = Known.of(batch.labels)
        x = batch.inputs
        for number, crossing in enumerate(self._crossings):
            y_BTD = self._output(number, x, batch)
            if batch.early_outputs:
                # The next stage has got the old values, but the backward pass computes with the present weights.
                again, late = y_BTD.chunk(2)
                y_BTD = torch.cat((batch.early_outputs[number] + (again - again.detach()), late))
            x = crossing(y_BTD, known)
        order_B = batch.replicas[-1].argsort(stable=True)
        labels_BT = batch.labels[order_B]
        logits = _forward(self._stages[-1].stacked, x.index_select(0, order_B), labels_BT)
        loss = mean_cross_entropy(logits, labels_BT, self._config.train.z_loss)
        # Each replica gets the gradient of the mean over its own rows.
        torch.autograd.backward(loss * (self._config.layout.replicas / batches))
        return loss.item()

    def _output(self, stage: int, x: Tensor, batch: _Batch) -> Tensor:
        """Let each of a batch's first rows be computed by its replica."""
        order_B = batch.replicas[stage][: len(x)].argsort(stable=True)
        y_BTD = _forward(self._stages[stage].stacked, x.index_select(0, order_B), batch.labels[order_B])
        return y_BTD.index_select(0, order_B.argsort())

    def _inner_steps(self, step: int) -> None:
        for stage in self._stages:
            stage.inner_step(self._steering.learning_rate(step))

    def weights(self) -> dict[str, Tensor]:
        """Return the parameters after the last round."""
        return {name: value.detach() for stage in self._stages for name, value in stage.trained.items()}

    def state_dict(self) -> dict[str, Any]:
        """Return the state between two rounds."""
        return {
            "stages": [stage.state_dict() for stage in self._stages],
            "codec": [prediction.state for prediction in self._predictions()],
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Continue with what `state_dict` has returned."""
        for stage, state in zip(self._stages, saved["stages"], strict=True):
            stage.load_state_dict(state)
        for prediction, learned in zip(self._predictions(), saved["codec"], strict=True):
            prediction.load(learned)

    def _predictions(self) -> list[LearnedPrediction]:
        return [codec.prediction for crossing in self._crossings for codec in crossing.boundary.learners.values()]
