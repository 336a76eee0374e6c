"""A small residual network in NumPy, in the stages of a run, and the same training in one process.

Layer l computes `h + tanh(h W_l)`; token embedding before, linear head and mean cross-entropy after. It has what the
step protocol needs of a model: activations, gradients, an optimizer with state, and values that do not depend on the
stages. The reference trains it whole, in float64, without stages, replicas or messages.

Legend: B batch, T tokens, D width, V vocabulary.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from actors.interface.counted_tokens import StepSamples, plain_ids
from actors.interface.spec import ParticipantSpec
from actors.interface.token_source import TokenSource
from actors.steps.shared.shard_jobs import Purpose
from sharding.config import DENSE, LayoutConfig, ModelConfig, OptimizerConfig
from sharding.packed_rows import TEXT_START
from sharding.plan.lr_schedule import learning_rate
from sharding.plan.pairs import REFERENCE_LOSS, PairPlan, PassId
from sharding.plan.partition import StageSpec, unassigned_stage, whole_stage
from sharding.plan.steering import Change
from sharding.train_config import TrainConfig

Array = npt.NDArray[Any]
Values = dict[str, Array]
RUN = "simulated"
FINGERPRINT = "counting"


def parameter_shapes(model: ModelConfig, stage: StageSpec) -> dict[str, tuple[int, int]]:
    """Name -> shape of a stage's parameters, in the order of the flat vector."""
    shapes: dict[str, tuple[int, int]] = {}
    if stage.embedding:
        shapes["embed"] = (model.vocab_size, model.hidden_size)
    shapes |= {f"layers.{layer}": (model.hidden_size, model.hidden_size) for layer in stage.layers}
    if stage.head:
        shapes["head"] = (model.hidden_size, model.vocab_size)
    return shapes


def initial_values(model: ModelConfig, stage: StageSpec, seed: int) -> Values:
    """The values of commit 0. They do not depend on how layers are split into stages."""
    values: Values = {}
    for name, shape in parameter_shapes(model, stage).items():
        key = hashlib.blake2b(f"{seed} {name}".encode(), digest_size=8).digest()
        rng = np.random.default_rng(int.from_bytes(key, "big"))
        values[name] = (rng.normal(size=shape) * 0.5).astype(np.float32)
    return values


@dataclass
class Pass:
    """What the backward pass of a stage needs from its forward pass."""

    inputs: Array
    """Token ids [B, T] or activations [B, T, D] that came in."""
    hidden: list[Array]
    """Input [B, T, D] of every layer, and the output of the last one."""
    slopes: list[Array]
    """tanh(h W) of every layer, [B, T, D]."""


def forward(values: Mapping[str, Array], stage: StageSpec, inputs: Array) -> Pass:
    """Run a stage; its output is `hidden[-1]`, before the head."""
    h_BTD = values["embed"][inputs] if stage.embedding else inputs
    hidden = [h_BTD]
    slopes = []
    for layer in stage.layers:
        slope_BTD = np.tanh(h_BTD @ values[f"layers.{layer}"])
        h_BTD = h_BTD + slope_BTD
        hidden.append(h_BTD)
        slopes.append(slope_BTD)
    return Pass(inputs, hidden, slopes)


def backward(values: Mapping[str, Array], stage: StageSpec, done: Pass, g_BTD: Array) -> tuple[Values, Array]:
    """From the gradient of a stage's output: the gradients of its parameters, and of its input [B, T, D]."""
    gradients: Values = {}
    for place in reversed(range(len(stage.layers))):
        name = f"layers.{stage.layers[place]}"
        inner_BTD = g_BTD * (1 - done.slopes[place] ** 2)
        gradients[name] = np.einsum("btd,bte->de", done.hidden[place], inner_BTD)
        g_BTD = g_BTD + inner_BTD @ values[name].T
    if stage.embedding:
        gradients["embed"] = np.zeros_like(values["embed"])
        np.add.at(gradients["embed"], done.inputs, g_BTD)
    return gradients, g_BTD


def _log_probabilities(values: Mapping[str, Array], h_BTD: Array) -> Array:
    logits_BTV = h_BTD @ values["head"]
    shifted: Array = logits_BTV - logits_BTV.max(axis=-1, keepdims=True)
    shifted -= np.log(np.exp(shifted).sum(axis=-1, keepdims=True))
    return shifted


def cross_entropy(
    values: Mapping[str, Array], h_BTD: Array, labels_BT: Array, weights_B: Array | None = None
) -> tuple[float, Array, Array]:
    """Mean loss over all tokens, its gradient for the head, and for the head's input [B, T, D].

    A negative label adds 0 to the mean. `weights_B` multiplies the gradients of each sequence.
    """
    counts_BT = labels_BT >= 0
    labels_BT = plain_ids(labels_BT)
    log_p = _log_probabilities(values, h_BTD)
    rows, columns = np.indices(labels_BT.shape)
    loss = -float((log_p[rows, columns, labels_BT] * counts_BT).mean())
    d_BTV = np.exp(log_p)
    d_BTV[rows, columns, labels_BT] -= 1
    d_BTV[~counts_BT] = 0
    d_BTV /= labels_BT.size
    if weights_B is not None:
        d_BTV *= weights_B[:, None, None]
    return loss, np.einsum("btd,btv->dv", h_BTD, d_BTV), d_BTV @ values["head"].T


def sequence_scores(values: Mapping[str, Array], h_BTD: Array, labels_BT: Array) -> Array:
    """Return the sum of the log-probabilities of each sequence's counted labels."""
    log_p_BT = np.take_along_axis(_log_probabilities(values, h_BTD), plain_ids(labels_BT)[..., None], 2)[..., 0]
    return np.asarray((log_p_BT * (labels_BT >= 0)).sum(1))


def preference_loss(
    values: Mapping[str, Array], h_BTD: Array, labels_BT: Array, margins: Array, beta: float
) -> tuple[float, Array, Array]:
    """Return the mean loss of DPO for pairs with these margins, and its gradients as `cross_entropy` does."""
    slopes = beta / (1 + np.exp(margins)) * labels_BT.size / len(margins)
    _, g_head, g_BTD = cross_entropy(values, h_BTD, labels_BT, np.outer(slopes, (1, -1)).ravel())
    return float(np.logaddexp(0, -margins).mean()), g_head, g_BTD


def sgd(
    values: Values, momenta: Values, gradients: Mapping[str, Array], config: OptimizerConfig, step: int, steps: int
) -> None:
    """One update in place (Sutskever et al. 2013, as in torch): m = momentum * m + g, p = p - lr * m."""
    rate = learning_rate(config, step, steps)
    for name, gradient in gradients.items():
        momenta[name] = (config.momentum * momenta[name] + gradient).astype(values[name].dtype)
        values[name] = (values[name] - rate * momenta[name]).astype(values[name].dtype)


@dataclass(frozen=True)
class Reference:
    """A training in one process."""

    losses: list[float]
    """Loss of every step."""
    commits: list[Values]
    """Parameters of every commit, from the initial ones."""
    norms: list[float]
    """Norm of every step's gradient, before clipping."""
    validation: list[float]
    """Mean loss of every commit over the held-out microbatches."""
    norm_at: Callable[[int, Values], float] = lambda step, values: math.nan
    """Returns the norm of a step's gradient at other parameters."""


def reference(spec: ParticipantSpec, tokens: TokenSource, changes: tuple[Change, ...] = ()) -> Reference:
    """Train the whole model in float64. The participant's stage does not matter."""
    model = spec.model
    train = spec.train
    config = spec.optimizer
    stage = whole_stage(model)
    values = initial_values(model, stage, train.seed)
    values = {name: array.astype(np.float64) for name, array in values.items()}
    momenta: Values = {name: np.zeros_like(array) for name, array in values.items()}
    scoring = train.scoring_length  # these steps come first, and change nothing
    losses = [REFERENCE_LOSS] * scoring
    norms = [0.0] * scoring
    commits = [dict(values)] * (scoring + 1)
    validation = [held_out(values, spec, tokens)] * (scoring + 1)
    steering = spec.steering.after(changes)

    def differentiate(step: int, values: Values) -> tuple[float, Values, float]:
        """Return the loss, the gradient and its norm."""
        train = steering.at(step).train
        total: Values = {name: np.zeros_like(array) for name, array in values.items()}
        loss_sum = 0.0
        scale = 1.0 if train.has_pairs else StepSamples(tokens, train).scale(step, Purpose.TRAIN)
        for ids in (tokens.microbatch(step, index) for index in range(train.num_microbatches)):
            done = forward(values, stage, plain_ids(ids[:, :-1]))
            loss, g_head, g_BTD = _whole_loss(values, spec, done, ids[:, 1:])
            gradients, _ = backward(values, stage, done, g_BTD)
            for name, gradient in (*gradients.items(), ("head", g_head)):
                total[name] += gradient * scale / train.num_microbatches
            loss_sum += loss * scale
        norm = float(np.sqrt(sum(float((gradient**2).sum()) for gradient in total.values())))
        return loss_sum / train.num_microbatches, total, norm

    for step in range(steering.newest.train.steps):
        train = steering.at(step).train
        config = steering.at(step).optimizer
        loss, total, norm = differentiate(step, values)
        factor = min(1.0, config.max_grad_norm / norm) if config.max_grad_norm else 1.0
        clipped = {name: gradient * factor for name, gradient in total.items()}
        sgd(values, momenta, clipped, config, step, train.steps)
        losses.append(loss)
        commits.append(dict(values))
        norms.append(norm)
        validation.append(held_out(values, spec, tokens))
    return Reference(losses, commits, norms, validation, lambda step, held: differentiate(step - scoring, held)[2])


def held_out(values: Values, spec: ParticipantSpec, tokens: TokenSource) -> float:
    """Mean loss of the whole model over the held-out microbatches."""
    losses = []
    samples = StepSamples(tokens, spec.train)
    for index in range(spec.train.validation_microbatches):
        ids = tokens.validation(index)
        done = forward(values, whole_stage(spec.model), plain_ids(ids[:, :-1]))
        scale = 1.0 if spec.train.has_pairs else samples.scale(0, Purpose.VALIDATE, index)
        losses.append(_whole_loss(values, spec, done, ids[:, 1:])[0] * scale)
    return float(np.mean(losses))


def _whole_loss(values: Values, spec: ParticipantSpec, done: Pass, labels_BT: Array) -> tuple[float, Array, Array]:
    """Unlike a run, this stores no scores of the reference model: it computes them anew for each microbatch."""
    h_BTD = done.hidden[-1]
    stage = whole_stage(spec.model)
    beta = spec.train.dpo_beta
    if not spec.train.has_pairs:
        return cross_entropy(values, h_BTD, labels_BT)
    first = {name: one.astype(np.float64) for name, one in initial_values(spec.model, stage, spec.train.seed).items()}
    before_B = sequence_scores(first, forward(first, stage, done.inputs).hidden[-1], labels_BT)
    rewards_B = beta * (sequence_scores(values, h_BTD, labels_BT) - before_B)
    return preference_loss(values, h_BTD, labels_BT, rewards_B[0::2] - rewards_B[1::2], beta)


class CountingTokens:
    """Implements `TokenSource`: sequences that count upwards from a number that depends on step and index.

    With `train.seq_len=auto` they are like packed conversations: a row has two texts whose first tokens do not count,
    and then padding, so that microbatches are trimmed to unequal lengths.

    Args:
        spec: of the run.
    """

    def __init__(self, spec: ParticipantSpec) -> None:
        self._vocabulary = spec.model.vocab_size
        self._shape = (spec.train.microbatch_size, spec.train.seq_len + 1)
        self._fingerprint = spec.fingerprint
        self._train = spec.train
        self._plan = PairPlan(spec.train, spec.codec_steps)

    @property
    def fingerprint(self) -> str:
        """Fingerprint of the corpus."""
        return self._fingerprint

    def microbatch(self, step: int, index: int) -> npt.NDArray[np.int32]:
        """Token ids [B, T + 1] of a training microbatch."""
        if self._train.has_pairs:
            return self.pairs(self._plan.pairs_of(PassId(self._train.scoring_length + step, index)))
        return self._count(31 * step + 7 * index)

    def validation(self, index: int) -> npt.NDArray[np.int32]:
        """Token ids [B, T + 1] of a held-out microbatch."""
        if self._train.has_pairs:
            return self.pairs(self._plan.pairs_of(PassId(0, index, trains=False)))
        return self._count(1000 + 13 * index)

    def pairs(self, numbers: Sequence[int]) -> npt.NDArray[np.int32]:
        """Return the chosen and the rejected sequence of each of these pairs."""
        return np.concatenate([self._count(7 * number)[:2] for number in numbers])

    def _count(self, place: int) -> npt.NDArray[np.int32]:
        rows, columns = np.indices(self._shape)
        ids = ((place + 3 * rows + (1 + place % 3) * columns) % self._vocabulary).astype(np.int32)
        if not self._train.auto_seq_len:
            return ids
        last = max(6, place % self._shape[1])
        starts = (columns == last // 2) & (not self._train.has_pairs)  # pairs are never packed
        return np.where(starts, ~(ids | TEXT_START), np.where((columns < 2) | (columns > last), ~ids, ids))


def flatten(values: Mapping[str, Array], names: Iterator[str] | list[str]) -> npt.NDArray[np.float32]:
    """All values in one float32 vector."""
    return np.concatenate([values[name].ravel() for name in names]).astype(np.float32)


def base_spec(stages: int, replicas: int, **train: Any) -> ParticipantSpec:
    """A small run of this model; `train` has changes to its `TrainConfig`."""
    layers = max(stages, 2)
    model = ModelConfig(
        vocab_size=11, hidden_size=4, num_layers=layers, num_heads=1, num_kv_heads=1, intermediate_size=4
    )
    values = {
        "steps": 6,
        "num_microbatches": 6,
        "microbatch_size": 2,
        "seq_len": 3,
        "validate_every": 3,
        "validation_microbatches": 2,
        "local_snapshot_interval": 2,
        **train,
    }
    return ParticipantSpec(
        run_id=RUN,
        name="",
        replica=0,
        stage=unassigned_stage(stages),
        model=model,
        optimizer=OptimizerConfig("sgd", lr=0.2, momentum=0.9, max_grad_norm=0.0, schedule="constant", warmup_steps=2),
        layout=LayoutConfig(stages=stages, replicas=replicas, max_model_share=1.0),
        train=TrainConfig(**values),
        folder="",
        config_hash="same",
        fingerprint=FINGERPRINT,
        tokens=_no_tokens,
        codec=DENSE,
    )


def _no_tokens() -> CountingTokens:
    raise ValueError("the world gives every home its tokens")
