"""Local steps (DiLoCo) in one process with plain torch: every replica of every stage, and each microbatch's route."""

from __future__ import annotations

import copy
import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils import get_total_norm, parameters_to_vector

from actors.interface.token_source import TokenSource
from actors.steps.averaging.in_process import sum_of_replicas
from orchestrator.config.run_config import RunConfig
from orchestrator.run.reference import ReferenceStep, Steered, train_steps
from orchestrator.run.round_routes import RoundRoutes, Route
from sharding.codecs.base import Known
from sharding.codecs.boundary import build_boundaries
from sharding.codecs.coefficients.prediction import Prediction
from sharding.codecs.gradient_layout import gradient_layout
from sharding.codecs.learning_steps import collects_sums
from sharding.codecs.whole_model import Crossing
from sharding.config import OptimizerConfig
from sharding.model.dropout import AdapterDropout
from sharding.model.interface import PassContext, StageModule
from sharding.model.stage import build_stage
from sharding.optimizers.builder import build_whole_optimizer, set_learning_rate, state_kinds
from sharding.optimizers.master_weights import MasterWeights
from sharding.optimizers.outer import outer_step, second_moment_from
from sharding.plan.codec_steps import Coding
from sharding.plan.pairs import PassId
from sharding.plan.partition import partition
from sharding.plan.rounds import outer_rule, stage_clip_factor
from sharding.plan.steering import Steering


def run_local_steps(
    config: RunConfig,
    rounds: Iterable[RoundRoutes],
    tokens: TokenSource,
    on_step: Callable[[ReferenceStep], None],
    threads: int = 2,
    steered: Steered | None = None,
) -> None:
    """Train a new model along the routes of these rounds, and call `on_step` after each step and at the end."""
    torch.set_num_threads(threads)
    learner = ReplicatedModel(config, rounds, steered.steering if steered else None)
    train_steps(learner, config.optimizer, config.train, tokens, on_step, config.codec_steps, steered=steered)


class _Replica:
    """A copy of a stage with its inner optimizer. Frozen weights are shared."""

    def __init__(self, stage: StageModule, optimizer: OptimizerConfig, weights: Tensor) -> None:
        self.stage = copy.deepcopy(stage, {id(one): one for one in stage.parameters() if not one.requires_grad})
        self._config = optimizer
        self._masters = MasterWeights(self.stage.named_parameters())
        self._parameters = list(self._masters.by_name.values())
        self._updates = build_whole_optimizer(self._masters.by_name, optimizer)
        self.dropout: AdapterDropout | None = None
        self.load(weights)

    @torch.no_grad()
    def load(self, weights: Tensor) -> None:
        pieces = torch.split(weights, [one.numel() for one in self._parameters])
        for one, values in zip(self._parameters, pieces, strict=True):
            one.copy_(values.view_as(one))
        self._masters.publish()

    @torch.no_grad()
    def weights(self) -> Tensor:
        return parameters_to_vector(self._parameters)

    def inner_step(self, lr: float, count: int, scale: float, stages: int) -> float:
        """Update with `scale` times the gradient, after `count` updates of the run. Return its norm."""
        gradients = [one.grad for one in self._parameters if one.grad is not None]
        norm = float(get_total_norm(gradients)) * scale
        factor = scale * stage_clip_factor(norm, self._config.max_grad_norm, stages)
        for name, one in self._masters.by_name.items():
            one.grad = torch.zeros_like(one) if one.grad is None else one.grad * factor  # a frozen router has none
            if "exp_avg_sq" in state_kinds(self._config, name, one.shape):
                state = self._updates.state[one]
                if not state:
                    state["exp_avg_sq"] = second_moment_from(one.grad, self._config.beta2, count)
                state["step"] = count
        set_learning_rate(self._updates, lr)
        self._updates.step()
        self._masters.publish()
        self.drop_gradients()
        return norm

    def moments(self) -> list[dict[str, Any]]:
        """Return the optimizer's own state of each parameter, not a copy."""
        return [self._updates.state[one] for one in self._parameters]

    def drop_gradients(self) -> None:
        self._updates.zero_grad()


class _ReplicatedStage:
    """The replicas of a stage by name, and what they have in common. A new name is a replica that has joined."""

    def __init__(self, stage: StageModule, optimizer: OptimizerConfig) -> None:
        self._stage = stage
        self._optimizer = optimizer
        trained = {name: one.detach() for name, one in stage.named_parameters() if one.requires_grad}
        self.shapes = {name: tuple(one.shape) for name, one in trained.items()}
        self.start = parameters_to_vector(trained.values()).float()
        self.velocity = torch.zeros_like(self.start)
        self.replicas: dict[str, _Replica] = {}

    def replica(self, name: str) -> _Replica:
        if name not in self.replicas:
            self.replicas[name] = _Replica(self._stage, self._optimizer, self.start)
        return self.replicas[name]


class ReplicatedModel:
    """A `Learner` that takes local steps along given routes.

    Args:
        config: of the run; its model needs a vocabulary size.
        rounds: all rounds of the run, in order. Those of a calibration may be left out.
        steering: with the run's changes, if it had any.
    """

    def __init__(self, config: RunConfig, rounds: Iterable[RoundRoutes], steering: Steering | None = None) -> None:
        self._steering = config.steering if steering is None else steering
        model = config.model
        stages = partition(config.model, config.layout.stages, config.layout.layers_per_stage)
        self._averaging = config.averaging
        self._codec_steps = config.codec_steps
        self._rounds = iter(rounds)
        modules = [build_stage(model, stage, config.train.seed) for stage in stages]
        for module in modules:
            module.activation_checkpointing = config.local.activation_checkpointing
        self._stages = [_ReplicatedStage(module, config.optimizer) for module in modules]
        self._new_dropout = partial(AdapterDropout, rate=model.lora_dropout, seed=config.train.seed)
        self._layouts = [gradient_layout(model, stage) for stage in stages]
        self._crossings = list(map(Crossing, build_boundaries(config.codec, model, len(stages), config.averaging)))
        self._round = next(self._rounds, RoundRoutes(-1, [[("",) * len(stages)]]))
        self._step = 0

    def begin_step(self, step: int) -> range:
        """Return the steps of the round that the step begins: only then do the replicas have the same weights."""
        self._step = step
        while step >= self._round.steps.stop and (later := next(self._rounds, None)):
            self._round = later
        if step not in self._round.steps:
            return range(step, step + 1)
        return self._round.steps if step == self._round.first else range(0)

    def logits(self, inputs: Tensor, labels: Tensor, coding: Coding, index: int | None) -> Tensor:
        """Run a microbatch along its route."""
        trains = index is not None and not self._codec_steps.calibrates(self._step)
        route = self._routes[index or 0] if trains else self._round.routes[0][0]
        x = inputs
        known = Known.of(labels)
        context = PassContext.of(labels.numpy())
        for stage, name, crossing in zip(self._stages, route, (*self._crossings, None), strict=True):
            replica = stage.replica(name)
            id = None if index is None or context.is_distilled else PassId(self._step, index)
            replica.dropout = replica.dropout or self._new_dropout(replica.stage)
            x = replica.dropout.run(partial(replica.stage, x, context=context), id, range(len(x)), x.shape[1])
            if crossing is not None:
                crossing.coding = coding
                crossing.collects = collects_sums(self._averaging, self._step)
                x = crossing(x, known)
        return x

    @property
    def _routes(self) -> Sequence[Route]:
        return self._round.routes[self._step - self._round.first]

    def update(self, lr: float | None) -> float:
        """Take the inner steps, and the outer one at the end of a round. Return a norm over the stages' mean norms."""
        if lr is None:
            if self._codec_steps.calibrates(self._step):
                self._end_calibrating_step()
            return 0.0
        count = self._codec_steps.updates_before(self._step)
        squares = 0.0
        for number, stage in enumerate(self._stages):
            for name, counted in Counter(route[number] for route in self._routes).items():
                scale = len(self._routes) / counted
                squares += stage.replica(name).inner_step(lr, count, scale, len(self._stages)) ** 2 / scale
        if self._step == self._round.steps[-1]:
            self._end_round()
        return math.sqrt(squares)

    def _end_calibrating_step(self) -> None:
        for stage in self._stages:
            for replica in stage.replicas.values():
                replica.drop_gradients()
        for crossing in self._crossings:
            if crossing.boundary.calibration is not None and not self._codec_steps.calibrates(self._step + 1):
                crossing.boundary.calibration.finish()

    def _end_round(self) -> None:
        routes = [route for step in self._round.routes for route in step]
        lr, momentum = outer_rule(self._steering.at(self._round.first).averaging, len(self._round.steps))
        for number, stage in enumerate(self._stages):
            counted = sorted(Counter(route[number] for route in routes).items())
            shares = [(stage.start - stage.replica(name).weights()) * (count / len(routes)) for name, count in counted]
            vectors = [share.numpy() for share in shares]
            bits = self._averaging.bits
            total = sum_of_replicas(vectors, bits, self._round.first, self._layouts[number]).average
            outer_step(stage.start, stage.velocity, torch.from_numpy(total), lr, momentum)
            for replica in stage.replicas.values():
                replica.load(stage.start)
        for crossing in self._crossings:
            crossing.finish_step()

    def trained_weights(self) -> dict[str, Tensor]:
        """Return the parameters that all replicas have after the last round, by name."""
        found: dict[str, Tensor] = {}
        for stage in self._stages:
            pieces = torch.split(stage.start, [math.prod(shape) for shape in stage.shapes.values()])
            found |= {name: one.view(shape) for (name, shape), one in zip(stage.shapes.items(), pieces, strict=True)}
        return found

    def state_dict(self) -> dict[str, Any]:
        """Return the state between two rounds. It lacks Muon's momentum, and the calibration for a pretrained model."""
        stages = [
            (stage.start, stage.velocity, {name: one.moments() for name, one in stage.replicas.items()})
            for stage in self._stages
        ]
        return {"stages": stages, "codec": [one.state for one in self._predictions()]}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Continue with what `state_dict` returned."""
        for stage, (start, velocity, replicas) in zip(self._stages, saved["stages"], strict=True):
            stage.start = start
            stage.velocity = velocity
            stage.replicas = {}
            for name, moments in replicas.items():
                for own, given in zip(stage.replica(name).moments(), moments, strict=True):
                    own.update(given)
        for prediction, learned in zip(self._predictions(), saved["codec"], strict=True):
            prediction.load(learned)

    def _predictions(self) -> list[Prediction]:
        return [one.prediction for crossing in self._crossings for one in crossing.boundary.learners.values()]

    def weights(self) -> dict[str, Tensor]:
        """Return the trained parameters after the last round."""
        return {
            name: values.view(shape)
            for stage in self._stages
            for (name, shape), values in zip(
                stage.shapes.items(), torch.split(stage.start, [*map(math.prod, stage.shapes.values())]), strict=True
            )
        }
