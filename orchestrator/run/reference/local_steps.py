"""Local steps (DiLoCo) in one process with plain torch: every replica of every stage, and each microbatch's route.

This is the reference with which runs with local steps are compared. In a round, each replica updates its own copy of
its stage with an *inner* optimizer. At the round's end, the replicas' changes are averaged, and an *outer* optimizer
applies that average to the round's start weights. The result depends on which replica has computed which microbatch, so
`ReplicatedModel` follows given routes (`routes.py`). `train_steps` in `training.py` drives it.

In a *flowing* round, consecutive steps overlap (`flowing.py`). Such a round is replayed pass by pass from its *trace*,
the run's log of their order. A `Crossing` applies a boundary's codec, and a `Seat` is a replica's (stage, name).

The two kinds of round take different paths through `ReplicatedModel`, for each step:

    ordinary:  begin_step → logits, for each microbatch → update (→ _end_round, after the round's last step)
    flowing:   begin_step → replay (→ _replay_passes → _end_flowing_round, all in the round's first step)
"""

from __future__ import annotations

import copy
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import fmean
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils import get_total_norm, parameters_to_vector

from actors.interface.token_source import TokenSource
from actors.steps.averaging.in_process import sum_of_replicas
from actors.steps.consensus.round_trace import RoundTrace, Timing
from orchestrator.config.run_config import RunConfig
from orchestrator.run.reference.flowing import Part, Pass, Seat, clipped_average, in_order, passes_of
from orchestrator.run.reference.plain_average import PlainAverage
from orchestrator.run.reference.routes import RoundRoutes, Route
from orchestrator.run.reference.training import ReferenceStep, ReplayedStep, Sample, Steered, collecting, train_steps
from sharding.codecs.base import Arrays, Known
from sharding.codecs.boundary import build_boundaries
from sharding.codecs.gradient_layout import gradient_layout
from sharding.codecs.learning import LearnedPrediction
from sharding.codecs.learning_steps import collects_sums
from sharding.codecs.whole_model import Crossing
from sharding.config import ModelConfig, OptimizerConfig
from sharding.model.attention_probe import AttentionProbe
from sharding.model.dropout import AdapterDropout
from sharding.model.interface import StageModule
from sharding.model.row_keys import RowKeys
from sharding.model.stage import build_stage
from sharding.optimizers.builder import build_whole_optimizer, state_kinds
from sharding.optimizers.groups import set_learning_rate
from sharding.optimizers.master_weights import MasterWeights
from sharding.optimizers.optimizer_state import WholeState
from sharding.optimizers.plain_outer import build_outer_optimizer
from sharding.optimizers.unknown_moments import second_moment_from
from sharding.plan.codec_steps import Coding
from sharding.plan.named_sums import NO_SUMS, LoadSigns, NamedSums
from sharding.plan.optimizer_traits import traits
from sharding.plan.pairs import PassId
from sharding.plan.partition import partition
from sharding.plan.rounds import stage_clip_factor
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


def _final_senders(trace: RoundTrace) -> set[Seat]:
    """Return the replicas that took part in the last attempt at each stage's average.

    An average is sent in chunks, and a failure can drop a replica from the later ones. The last chunks carry the sums
    from which the codecs learn, so only these replicas contribute to those.
    """
    newest = {attempt.stage: attempt.names for attempt in trace.averages}
    return {(stage, name) for stage, names in newest.items() for name in names}


class _Replica:
    """A copy of a stage with its inner optimizer. Frozen weights are shared."""

    def __init__(
        self, stage: StageModule, model: ModelConfig, optimizer: OptimizerConfig, weights: Tensor, reproducible: bool
    ) -> None:
        self.stage = copy.deepcopy(stage, {id(param): param for param in stage.parameters() if not param.requires_grad})
        self._config = optimizer
        self._masters = MasterWeights(self.stage.named_parameters())
        self._parameters = list(self._masters.by_name.values())
        self._updates = build_whole_optimizer(
            self._masters.by_name, optimizer, model, reproducible=reproducible, is_inner=True
        )
        self._custom_state = WholeState(self._updates, self._masters.by_name) if traits(optimizer).is_custom else None
        self.dropout: AdapterDropout | None = None
        self.probe: AttentionProbe | None = None
        self.load(weights)

    @torch.no_grad()
    def load(self, weights: Tensor) -> None:
        pieces = torch.split(weights, [param.numel() for param in self._parameters])
        for param, values in zip(self._parameters, pieces, strict=True):
            param.copy_(values.view_as(param))
        self._masters.publish()

    @torch.no_grad()
    def weights(self) -> Tensor:
        return parameters_to_vector(self._parameters).cpu()

    def inner_step(self, lr: float, max_grad_norm: float, count: int, scale: float, stages: int) -> float:
        """Update with `scale` times the gradient, and return its norm. `count` is the run's number of updates."""
        gradients = [param.grad for param in self._parameters if param.grad is not None]
        norm = float(get_total_norm(gradients)) * scale
        factor = scale * stage_clip_factor(norm, max_grad_norm, stages)
        for name, param in self._masters.by_name.items():
            param.grad = torch.zeros_like(param) if param.grad is None else param.grad * factor  # a buffer has none
            if "exp_avg_sq" in state_kinds(self._config, name, param.shape):
                state = self._updates.state[param]
                if not state:  # a replica without moments estimates the second one from this gradient
                    state["exp_avg_sq"] = second_moment_from(param.grad, self._config.beta2, count)
                state["step"] = count
        set_learning_rate(self._updates, lr)
        self._updates.step()
        self._masters.publish()
        self.drop_gradients()
        return norm

    def moments(self) -> list[dict[str, Any]]:
        """Return the optimizer's own state of each parameter, not a copy."""
        return [self._updates.state[param] for param in self._parameters]

    def state_dict(self) -> list[dict[str, Any]] | Tensor:
        return self.moments() if self._custom_state is None else self._custom_state.save()

    def load_state_dict(self, saved: list[dict[str, Any]] | Tensor) -> None:
        if isinstance(saved, list):
            for own, saved_state in zip(self.moments(), saved, strict=True):
                own.update(saved_state)
        elif self._custom_state is not None:
            self._custom_state.load(saved)

    def drop_gradients(self) -> None:
        self._updates.zero_grad()


class _ReplicatedStage:
    """The replicas of a stage by name, with the round's `start` weights (one flat vector) and the outer optimizer.

    A name that `replica` has not seen before is a replica that has joined.
    """

    def __init__(self, stage: StageModule, config: RunConfig, reproducible: bool = True) -> None:
        self._reproducible = reproducible
        self._stage = stage
        self.balance = stage.balance
        self._config = config
        trained = {name: param.detach() for name, param in stage.named_parameters() if param.requires_grad}
        self.shapes = {name: tuple(param.shape) for name, param in trained.items()}
        self.start = parameters_to_vector(trained.values()).float().cpu()
        self.outer = build_outer_optimizer(config.averaging, self.start, self.shapes, config.optimizer.tables)
        self.replicas: dict[str, _Replica] = {}
        self.ema = PlainAverage(self.weights(), config.optimizer.ema) if config.optimizer.ema else None

    def weights(self) -> dict[str, Tensor]:
        """Return views of the start weights, by name."""
        pieces = torch.split(self.start, [math.prod(shape) for shape in self.shapes.values()])
        return {name: piece.view(shape) for (name, shape), piece in zip(self.shapes.items(), pieces, strict=True)}

    def load_replicas(self) -> None:
        for replica in self.replicas.values():
            replica.load(self.start)

    def replica(self, name: str) -> _Replica:
        if name not in self.replicas:
            config = self._config
            self.replicas[name] = _Replica(self._stage, config.model, config.optimizer, self.start, self._reproducible)
        return self.replicas[name]


@dataclass
class _Flight:
    """A microbatch of a flowing round. It keeps no graph, since the weights may change before its backward pass."""

    id: PassId
    sample: Sample
    inputs: list[Tensor]
    """What each stage has received so far."""
    collects: list[bool]
    """For each boundary, whether its codecs learn from this microbatch."""
    sent: list[tuple[Tensor, Arrays]] = field(default_factory=list)
    """The output of each stage, and its message."""
    loss: float = math.nan


class ReplicatedModel:
    """A `Learner` that takes local steps along given routes.

    Args:
        config: of the run; its model needs a vocabulary size.
        rounds: all rounds of the run, in order. Those of a calibration may be left out.
        steering: with the run's changes, if it had any.
        device: where the replicas compute. As in a run, the processor averages.
        reproducible: see `build_whole_optimizer`.
    """

    def __init__(
        self,
        config: RunConfig,
        rounds: Iterable[RoundRoutes],
        steering: Steering | None = None,
        *,
        device: str = "cpu",
        reproducible: bool = True,
    ) -> None:
        self._steering = config.steering if steering is None else steering
        model = config.model
        stages = partition(config.model, config.layout.stages, config.layout.layers_per_stage)
        self._model = model
        self._averaging = config.averaging
        self._codec_steps = config.codec_steps
        self._rounds = iter(rounds)
        modules = [build_stage(model, stage, config.train.seed, device) for stage in stages]
        for module in modules:
            module.activation_checkpointing = config.local.recomputes
        self._stages = [_ReplicatedStage(module, config, reproducible) for module in modules]
        self._new_dropout = partial(AdapterDropout, rate=model.lora_dropout, seed=config.train.seed)
        self._seed = config.train.seed
        self._new_probe = partial(AttentionProbe, config.train.attention_logit_every)
        self._attention_logit = 0.0
        self._layouts = [gradient_layout(model, stage) for stage in stages]
        self._layouts_with_sums = [gradient_layout(model, stage, config.codec) for stage in stages]
        self._replayed: list[ReplayedStep] = []
        self._crossings = list(map(Crossing, build_boundaries(config.codec, model, len(stages), config.averaging)))
        self._round = next(self._rounds, RoundRoutes(-1, [[("",) * len(stages)]]))
        self._step = 0

    def begin_step(self, step: int) -> range:
        """Move to a step. Return the steps of its round if it begins one, and no steps in the middle of a round.

        Those are the steps whose validations happen now: only between rounds do the replicas have the same weights.
        """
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
        for stage, name, crossing in zip(self._stages, route, (*self._crossings, None), strict=True):
            x = self._output(stage.replica(name), x, labels, None if index is None else PassId(self._step, index))
            if crossing is not None:
                crossing.coding = coding
                crossing.collects = collects_sums(self._averaging, self._step)
                x = crossing(x, known)
        return x

    def _output(self, replica: _Replica, x: Tensor, labels: Tensor, id: PassId | None) -> Tensor:
        context = replica.stage.context_of(labels.cpu().numpy(), str(labels.device))
        if id is not None:
            replica.probe = replica.probe or self._new_probe()
            keys = RowKeys.of(self._seed, id, len(x), range(len(x)))
            context = replace(context, probe=replica.probe.for_pass(id.step), keys=keys)
        replica.dropout = replica.dropout or self._new_dropout(replica.stage)
        forward = partial(replica.stage, x, context=context)
        return replica.dropout.run(forward, None if context.is_distilled else id, range(len(x)), x.shape[1])

    @property
    def _routes(self) -> Sequence[Route]:
        return self._round.routes[self._step - self._round.first]

    def update(self, lr: float | None) -> float:
        """Take the inner steps, and the outer one at the end of a round. Return the gradient norm.

        A stage's squared norm is the mean over its replicas, weighted by their microbatches, and the stages' are
        summed.
        """
        if lr is None:
            if self._codec_steps.calibrates(self._step):
                self._end_calibrating_step()
            return 0.0
        count = self._codec_steps.updates_before(self._step)
        limit = self._steering.at(self._step).optimizer.max_grad_norm
        squares = 0.0
        for number, stage in enumerate(self._stages):
            for name, counted in Counter(route[number] for route in self._routes).items():
                # Losses were divided by all the step's microbatches. This rescales to the mean of the replica's own.
                scale = len(self._routes) / counted
                squares += stage.replica(name).inner_step(lr, limit, count, scale, len(self._stages)) ** 2 / scale
        if self._step == self._round.steps[-1]:
            self._end_round()
        return math.sqrt(squares)

    def take_attention_logit(self) -> float:
        """Return the largest attention logit that the replicas have measured in the round so far; 0 if none."""
        probes = (replica.probe for stage in self._stages for replica in stage.replicas.values())
        largest = max([self._attention_logit, *(probe.take() for probe in probes if probe is not None)])
        self._attention_logit = largest if self._step in self._round.steps[:-1] else 0.0
        return largest

    def move_biases(self, signs: LoadSigns, steps: int) -> None:
        """Balance the experts after a round."""
        weights = self.trained_weights()
        for stage in self._stages:
            if stage.balance is None:
                continue
            for name, values in stage.balance.moved_biases(signs, steps, weights.__getitem__):
                weights[name].copy_(values)
                if stage.ema is not None:
                    stage.ema.by_name[name].copy_(values)
            stage.load_replicas()

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Between two rounds, let the replicas compute with the EMA meanwhile, if there is one."""
        averaged = [(stage, stage.ema) for stage in self._stages if stage.ema is not None]
        with ExitStack() as stack:
            for stage, ema in averaged:
                stack.callback(stage.load_replicas)
                stack.enter_context(ema.in_place_of(stage.weights()))
                stage.load_replicas()
            yield

    def _end_calibrating_step(self) -> None:
        for stage in self._stages:
            for replica in stage.replicas.values():
                replica.drop_gradients()
        for crossing in self._crossings:
            if crossing.boundary.calibration is not None and not self._codec_steps.calibrates(self._step + 1):
                crossing.boundary.calibration.finish()

    def _end_round(self) -> None:
        """Average each stage's weight changes, weighted by the replicas' microbatches, and take the outer step."""
        routes = [route for step in self._round.routes for route in step]
        for number, stage in enumerate(self._stages):
            counted = sorted(Counter(route[number] for route in routes).items())
            shares = [(stage.start - stage.replica(name).weights()) * (count / len(routes)) for name, count in counted]
            vectors = [share.numpy() for share in shares]
            bits = self._averaging.bits
            total = sum_of_replicas(vectors, bits, self._round.first, self._layouts[number]).average
            self._outer_step(stage, torch.from_numpy(total))
        for crossing in self._crossings:
            crossing.finish_step()

    def _outer_step(self, stage: _ReplicatedStage, average: Tensor) -> None:
        stage.outer.step(average, self._steering.at(self._round.first).averaging, len(self._round.steps))
        if stage.ema is not None:
            stage.ema.update(stage.weights(), len(self._round.steps))
        stage.load_replicas()

    # Flowing rounds

    def replay(self, sample_of: Callable[[int, int], Sample]) -> ReplayedStep | None:
        """Return the current step's result if its round flows, else None. The round's first step computes all of it."""
        trace = self._round.trace
        if trace is None or self._step not in self._round.steps:
            return None
        if self._step == self._round.first:
            began = time.perf_counter()
            for stage in self._stages:
                # Cold replicas have begun without their optimizer's moments, so they are built anew.
                stage.replicas = {name: kept for name, kept in stage.replicas.items() if name not in trace.cold}
            sums: list[NamedSums] = []
            losses, counted = self._replay_passes(trace, sample_of, sums.append)
            self._end_flowing_round(trace, counted)
            credited = sum(counted[seat] for seat in _final_senders(trace))
            dropped = 1 - credited / trace.timing_table().size
            seconds = (time.perf_counter() - began) / len(losses)
            # As in the run's record, a step of which nothing has arrived has the mean loss of its round.
            of_round = [loss for step in losses for loss in step]
            self._replayed = [ReplayedStep(fmean(step or of_round), dropped, seconds) for step in losses]
            self._replayed[0] = replace(self._replayed[0], sums=sum(sums, NO_SUMS))
        return self._replayed[self._step - self._round.first]

    def _replay_passes(
        self, trace: RoundTrace, sample_of: Callable[[int, int], Sample], take: Callable[[NamedSums], object]
    ) -> tuple[list[list[float]], Counter[Seat]]:
        """Return the losses of each step, and how many microbatches each replica has learned from.

        `take` gets the named sums of those microbatches.
        """
        microbatches = len(self._routes)
        timings = trace.timing_table().T.reshape(-1, microbatches, len(self._stages)).tolist()
        seats = sorted({seat for routes in self._round.routes for route in routes for seat in enumerate(route)})
        senders = _final_senders(trace)
        fresh: Counter[Seat] = Counter()  # each replica's backward passes since its last inner step
        counted: Counter[Seat] = Counter()
        losses: list[list[float]] = []

        def inner_step(step: int, seat: Seat) -> None:
            if fresh[seat]:
                updates = self._codec_steps.updates_before(step)
                replica = self._stages[seat[0]].replica(seat[1])
                limit = self._steering.at(step).optimizer.max_grad_norm
                replica.inner_step(
                    self._steering.learning_rate(step), limit, updates, microbatches / fresh[seat], len(self._stages)
                )
                counted[seat] += fresh.pop(seat)

        for step, routes, rows in zip(self._round.steps, self._round.routes, timings, strict=True):
            chains = [passes_of(index, routes[index], [*map(Timing, row)]) for index, row in enumerate(rows)]
            learns = self._round.codec_learns and collects_sums(self._averaging, step)
            flights: dict[int, _Flight] = {}
            losses.append([])
            for pass_ in in_order(chains, seats, partial(inner_step, step - 1)):
                index = pass_.microbatch
                if index not in flights:
                    sample = sample_of(step, index)
                    collects = [learns and seat in senders for seat in enumerate(routes[index])]
                    flights[index] = _Flight(PassId(step, index), sample, [sample.inputs], collects)
                take_sums = take if pass_.seat in senders else lambda sums: None
                with collecting(flights[index].sample, microbatches, take_sums) if pass_.is_backward else nullcontext():
                    self._replay_pass(pass_, flights[index])
                if pass_.is_backward:
                    fresh[pass_.seat] += 1
                if not chains[index]:
                    losses[-1].append(flights.pop(index).loss)
        for seat in seats:
            inner_step(self._round.steps[-1], seat)
        return losses, counted

    def _replay_pass(self, pass_: Pass, flight: _Flight) -> None:
        """Compute one pass. A backward pass recomputes the stage from its old input, with the present weights."""
        stage, name = pass_.seat
        labels = flight.sample.labels
        output = partial(self._output, self._stages[stage].replica(name), flight.inputs[stage], labels, flight.id)
        if stage == len(self._crossings):  # the last stage computes its forward pass with the backward one
            if pass_.is_backward:
                loss = flight.sample.loss(output())
                torch.autograd.backward(loss / len(self._routes))
                flight.loss = loss.item()
            return
        crossing = self._crossings[stage]
        crossing.coding = self._codec_steps.coding(flight.id.step)
        crossing.collects = flight.collects[stage]
        known = Known.of(labels)
        if pass_.is_backward:
            gradient = flight.inputs[stage + 1].grad
            assert gradient is not None
            torch.autograd.backward(output(), crossing.gradient(*flight.sent[stage], gradient, known))
            return
        codec = crossing.boundary.using(crossing.coding).forward
        with torch.no_grad():
            y = output()
        message = codec.encode(y, known)
        flight.sent.append((y, message))
        flight.inputs.append(codec.decode(message, str(y.device), known).requires_grad_())

    def _end_flowing_round(self, trace: RoundTrace, counted: Counter[Seat]) -> None:
        for number, (stage, layout) in enumerate(zip(self._stages, self._layouts_with_sums, strict=True)):
            attempts = [attempt for attempt in trace.averages if attempt.stage == number]
            names = {name for attempt in attempts for name in attempt.names}
            parts = {name: Part(stage.start - stage.replica(name).weights(), counted[number, name]) for name in names}
            self._outer_step(stage, clipped_average(parts, attempts, layout, self._averaging.bits, self._round.first))
        for crossing in self._crossings:
            crossing.finish_step()

    # State

    def trained_weights(self) -> dict[str, Tensor]:
        """Return the parameters that all replicas have after the last round, by name."""
        return {name: values for stage in self._stages for name, values in stage.weights().items()}

    def state_dict(self) -> dict[str, Any]:
        """Return the state between two rounds. It lacks a reproducible Muon's momentum, and a codec's calibration."""
        stages = [
            (
                stage.start,
                stage.outer.state_dict(),
                {name: replica.state_dict() for name, replica in stage.replicas.items()},
            )
            for stage in self._stages
        ]
        return {"stages": stages, "codec": [prediction.state for prediction in self._predictions()]}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Continue with what `state_dict` returned."""
        for stage, (start, outer, replicas) in zip(self._stages, saved["stages"], strict=True):
            stage.start.copy_(start)
            stage.outer.load_state_dict(outer)
            stage.replicas = {}
            for name, moments in replicas.items():
                stage.replica(name).load_state_dict(moments)
        for prediction, learned in zip(self._predictions(), saved["codec"], strict=True):
            prediction.load(learned)

    def _predictions(self) -> list[LearnedPrediction]:
        return [learner.prediction for crossing in self._crossings for learner in crossing.boundary.learners.values()]

    def weights(self) -> dict[str, Tensor]:
        """Return the trained parameters after the last round."""
        return {
            name: values.view(shape)
            for stage in self._stages
            for (name, shape), values in zip(
                stage.shapes.items(), torch.split(stage.start, [*map(math.prod, stage.shapes.values())]), strict=True
            )
        }
