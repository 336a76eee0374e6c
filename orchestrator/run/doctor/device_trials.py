"""Small training runs and answers that a device computes beside a replica on the CPU, with the engines of a real run.

`device_proof.py` starts these *trials* for `tessera doctor --device`, and before a machine takes part; `TRIALS` lists
them. The replica on the CPU is the *reference*.

DeepSpeed knows one kind of device in a process. So each replica has its own process; both run the same code, and
exchange their results as they go. Passes may differ by rounding. Weights must have the same bits after every update.

`Replica.exchange` blocks until the other side calls it too, so both sides must make the same calls in the same order.
Only the timing trials (`_speed`, `_open_plan`) exchange nothing: there, the reference returns at once.
"""

from __future__ import annotations

import gc
import json
import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
import torch
from safetensors.torch import save_file

from actors.shards.memory_fit import stage_memory
from actors.steps.averaging.formats import average_format, decoded
from actors.steps.shared.verdict import TOLERANCE
from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.run.doctor.trial_result import TrialResult, without_personal_details
from sharding.accelerators import accelerator
from sharding.codecs.base import Array, Arrays
from sharding.codecs.gradient_layout import gradient_layout
from sharding.config import AveragingConfig, CodecConfig, ModelConfig, OptimizerConfig
from sharding.devices import UnusableGpuError
from sharding.engine.device_choice import choose_device, is_out_of_memory
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.extensions import Hook
from sharding.local_config import ComputeType, LocalConfig
from sharding.model.stage import whole_model
from sharding.plan.partition import partition
from sharding.plan.presets import matrix_parameters
from sharding.pretrained.families import model_settings
from sharding.pretrained.files import WeightFiles
from sharding.pretrained.names import hub_name
from sharding.pretrained.published import NO_BITSANDBYTES, has_bitsandbytes, is_too_old_for_4_bits
from sharding.sections import Sections

PLANNED_SECONDS: Hook[Callable[[RunConfig, StageEngine, float], float]] = Hook(
    "orchestrator", "doctor_hooks", "planned_seconds"
)
"""Predicts the time of an engine's microbatch from its peak FLOP/s, so that a trial shows the prediction's error."""
_NEXT_TOKENS: Hook[Callable[[list[EngineSpec], Array, int], Array]] = Hook("sharding", "doctor_hooks", "next_tokens")
"""Lets stages continue texts after a prompt of this length, as they do when they serve."""

MODEL = ModelConfig(vocab_size=251, hidden_size=128, num_layers=2, num_heads=4, num_kv_heads=2, intermediate_size=192)
TIMED_MODEL = replace(MODEL, hidden_size=1024, num_heads=16, num_kv_heads=8, intermediate_size=2816)
TIMED_TOKENS = 512
TIMED_S = 3.0
STEPS = 2
FP32_TOLERANCE = 1e-3
"""The relative distance that results may have if nothing is rounded to fewer bits. Others may differ as in a run."""
MUON_TOLERANCE = 0.3
"""Muon enlarges the weak directions of a gradient, and with them the rounding of bf16. Unrelated updates have 1.4."""
LATE_STEP = 3001
"""A step in which, as in most, the codec collects no sums to learn from."""

Value = TypeVar("Value")


class _PartnerError(Exception):
    """The other replica has given up the current trial."""


@dataclass(frozen=True)
class Replica:
    """One of the two sides of the trials."""

    local: LocalConfig
    partner: Connection
    is_reference: bool
    folder: Path
    """An empty folder of its own."""

    def exchange(self, own: Value) -> tuple[Value, Value]:
        """Send `own` to the other replica, and return (the reference's value, the tested device's value)."""
        if self.is_reference:
            self.partner.send(own)
        other = self.partner.recv()
        if not self.is_reference:
            self.partner.send(own)
        if isinstance(other, _PartnerError) and not isinstance(own, _PartnerError):
            raise other
        return (own, other) if self.is_reference else (other, own)

    def specs(self, dtype: ComputeType, model: ModelConfig = MODEL, **sections: Any) -> list[EngineSpec]:
        """Return the settings of two stages."""
        chosen: dict[str, Any] = {
            "optimizer": OptimizerConfig(warmup_steps=0),
            "local": replace(self.local, dtype=dtype),
        }
        return [EngineSpec(model=model, stage=stage, **chosen | sections) for stage in partition(model, 2)]


def run_trials(replica: Replica, names: Sequence[str]) -> Iterator[TrialResult]:
    """Yield the result of each trial. An error on either side ends only that trial."""
    for name in names:
        result = TrialResult(name)
        try:
            TRIALS[name](replica, result)
            replica.exchange(None)  # so the partner always has a place at which it can report an error
        except _PartnerError as error:
            result.fail(f"the other replica: {error}")
        except Exception as error:  # an untried device may raise anything, and that is what the report is for
            result.fail(f"{type(error).__name__}: {error}")
            if isinstance(error, UnusableGpuError) and not is_out_of_memory(error.__cause__ or error):
                result.unusable = f"{error.problem}. {error.remedy}"
            replica.exchange(_PartnerError(result.error))
        yield result


def _distance(expected: Array, actual: Array) -> float:
    size = float(np.linalg.norm(expected))
    return float(np.linalg.norm(actual - expected)) / size if size else math.inf


def _samples(rows: int = 2, tokens: int = 32) -> tuple[Array, Array]:
    ids = np.random.default_rng(0).integers(0, MODEL.vocab_size, (rows, tokens + 1), dtype=np.int32)
    return ids[:, :-1].copy(), ids[:, 1:].copy()


def _training(replica: Replica, result: TrialResult, dtype: ComputeType, limit: float, **sections: Any) -> None:
    """Compare a few training steps of the device with those of the CPU.

    Both compute the same microbatch, and apply the mean of their gradients or of their rounds.
    """
    first, last = engines = [StageEngine(spec) for spec in replica.specs(dtype, **sections)]
    tokens, labels = _samples()
    interval = first.spec.averaging.interval
    for step in range(STEPS):
        # Both go on with the device's messages, so that a codec's rounding does not count as a difference.
        _, sent = replica.exchange(first.forward((step, 0), tokens, True, labels))
        expected, actual = replica.exchange(last.loss((step, 0), sent, labels, 1.0))
        result.compare("loss", abs(actual.loss / expected.loss - 1), limit)
        first.backward((step, 0), actual.gradient or ())
        for engine in engines:
            if interval == 1:
                both = replica.exchange(engine.export_gradient())
                engine.apply((both[0] + both[1]) / 2, 0.7, step)
            elif (step + 1) % interval:
                engine.inner_step(step)
                continue
            else:
                both = replica.exchange(engine.export_round(step + 1 - interval, interval))
                engine.apply_round((both[0] + both[1]) / 2, step + 1 - interval, interval)
            result.compare("gradient", _distance(*both), limit)
            # The difference is 0 if both hashes are equal, and otherwise 1.
            result.compare("weights' hash", len(set(replica.exchange(engine.parameter_hash()))) - 1, 0)


def _lora(replica: Replica, result: TrialResult) -> None:
    """Compare LoRA training and generation on a tiny Llama whose frozen weights have 4 bits."""
    if not has_bitsandbytes():
        result.skipped = NO_BITSANDBYTES.removesuffix(".")
        return
    if any(replica.exchange(not replica.is_reference and is_too_old_for_4_bits(replica.local.device))):
        result.skipped = "bitsandbytes has no kernels for this GPU"
        return
    config = {name: getattr(MODEL, name) for name in ("vocab_size", "hidden_size", "intermediate_size")}
    config |= {"model_type": "llama", "num_hidden_layers": MODEL.num_layers, "max_position_embeddings": 256}
    config |= {"num_attention_heads": MODEL.num_heads, "num_key_value_heads": MODEL.num_kv_heads}
    (replica.folder / "config.json").write_text(json.dumps(config))
    weights = {hub_name(name): values.detach() for name, values in whole_model(MODEL, 0).named_parameters()}
    save_file(weights, replica.folder / "model.safetensors")
    source = str(replica.folder)
    settings: dict[str, Any] = {**model_settings(source, ""), "lora_rank": 4, "frozen": "nf4"}
    model = ModelConfig(pretrained=source, pretrained_hash=WeightFiles.of(source, "").pin(), **settings)
    _training(replica, result, "auto", TOLERANCE, model=model, codec=CodecConfig(name="quantized"))
    _compare_tokens(replica, result, model)


def _check_of_work(replica: Replica, result: TrialResult) -> None:
    """Let each replica recompute the other's microbatch and compare, as in the spot checks of an open run."""
    first, last = (StageEngine(spec) for spec in replica.specs("auto", codec=CodecConfig(name="quantized")))
    tokens, labels = _samples()
    sent = first.forward((0, 0), tokens, True, labels)
    returned: Arrays = last.loss((0, 0), sent, labels, 1.0).gradient or ()
    of_reference, of_device = replica.exchange((sent, returned))
    sent, returned = of_device if replica.is_reference else of_reference
    for name, engine, claimed, own in (
        ("activation", first, sent, first.checks.recompute(0, (tokens,), labels, None)[0]),
        ("gradient", last, returned, last.checks.recompute(0, sent, labels, 1.0)[1]),
    ):
        values = (engine.checks.values_of(0, message, labels, is_gradient=engine is last) for message in (own, claimed))
        for distance in replica.exchange(_distance(*values)):
            result.compare(name, distance, TOLERANCE)


def _serving(replica: Replica, result: TrialResult) -> None:
    if not _NEXT_TOKENS.all():
        result.skipped = "this copy of Tessera cannot serve"
    _compare_tokens(replica, result, MODEL)


def _compare_tokens(replica: Replica, result: TrialResult, model: ModelConfig) -> None:
    """Compare the tokens that the device and the CPU choose after the same texts, greedily and by sampling.

    A near tie may change a few of them.
    """
    texts, _ = _samples(8, 12)
    for next_tokens in _NEXT_TOKENS.all():
        chosen = next_tokens(replica.specs("fp32", model), texts, 8)
        result.compare("tokens", float(np.not_equal(*replica.exchange(chosen)).mean()), TOLERANCE)


def _speed(replica: Replica, result: TrialResult) -> None:
    """Time the passes of one layer, with the copies of its messages. The reference waits meanwhile."""
    if replica.is_reference:
        return
    engine = StageEngine(replica.specs("auto", TIMED_MODEL, codec=CodecConfig(name="quantized"))[0])
    kind = accelerator(engine.device)
    (tokens, labels) = _samples(1 if engine.device == "cpu" else 8, TIMED_TOKENS)
    seconds = _median_seconds(lambda n: engine.backward((0, n), engine.forward((0, n), tokens, True, labels)), engine)
    result.measured = {
        "device": engine.computes_on.name,
        "type": engine.computes_on.compute_type,
        "memory_gb": round(kind.properties().memory_bytes / 1e9),
        "threads": torch.get_num_threads(),
        "peak_tflops": round(engine.peak_flops() / 1e12, 3),
        "layer_tokens_per_s": round(tokens.size / seconds),
    }


def _open_config(replica: Replica, model: ModelConfig, tokens: int) -> RunConfig:
    """Return the recipe of the shipped open run, with this model's size, and averages of two bits."""
    sizes = ("vocab_size", "hidden_size", "num_layers", "num_heads", "num_kv_heads", "intermediate_size")
    settings = [f"model.{name}={getattr(model, name)}" for name in sizes]
    settings += ["model.separator_id=0", "layout.stages=2", "layout.layers_per_stage=[]", "layout.max_model_share=0.9"]
    settings += [f"train.seq_len={tokens}", "averaging.bits=2", "optimizer.warmup_steps=0"]
    config = load(str(RUN_CONFIGS / "open_3b.yaml"), settings)
    return replace(config, local=replace(replica.local, dtype="auto", activation_checkpointing=True))


def _open_engine(config: RunConfig, stage: int) -> StageEngine:
    return StageEngine(EngineSpec(**Sections.taken_from(config), stage=partition(config.model, 2)[stage]))


def _open_run(replica: Replica, result: TrialResult) -> None:
    """Take rounds with the open run's codec and Muon, and apply their rounded averages."""
    tokens, labels = _samples(8)
    config = _open_config(replica, MODEL, tokens.shape[1])
    first, last = engines = [_open_engine(config, stage) for stage in range(2)]
    for step in range(STEPS):
        _, sent = replica.exchange(first.forward((step, 0), tokens, True, labels))
        expected, actual = replica.exchange(last.loss((step, 0), sent, labels, 1.0))
        result.compare("loss", abs(actual.loss / expected.loss - 1), TOLERANCE)
        first.backward((step, 0), actual.gradient or ())
        for engine in engines:
            layout = gradient_layout(config.model, engine.spec.stage, config.codec)
            both = replica.exchange(engine.export_round(step, 1))
            result.compare("update", _distance(*(part[: layout.parameters] for part in both)), MUON_TOLERANCE)
            format_ = average_format(layout, config.averaging.bits, 2)
            total = both[0] + both[1]
            codes, _ = replica.exchange([format_.encode(n, total[format_.span(n)], step) for n in range(format_.count)])
            engine.apply_round(decoded(format_, codes), step, 1)
            result.compare("weights' hash", len(set(replica.exchange(engine.parameter_hash()))) - 1, 0)


def _open_plan(replica: Replica, result: TrialResult) -> None:
    """Measure a short stage of the open run, eager and compiled, beside what the plan assumes of it."""
    if replica.is_reference:
        return
    device = choose_device(replica.local.device)
    kind = accelerator(device)
    if device == "cpu":
        result.skipped = "the plan is for GPUs"
        return
    tokens, labels = _samples(1, 8 * TIMED_TOKENS)
    config = _open_config(replica, replace(TIMED_MODEL, num_layers=4 * TIMED_MODEL.num_layers), tokens.size)
    sent = _open_engine(config, 0).forward((0, 0), tokens, False, labels)
    gradient = _open_engine(config, 1).loss((0, 0), sent, labels, 1.0).gradient or ()
    gc.collect()
    before = kind.own_memory()[0]
    kind.reset_peak_memory()
    engine = _open_engine(config, 0)

    def speed(engine: StageEngine) -> float:
        def both_passes(index: int) -> None:
            engine.forward((LATE_STEP, index), tokens, True, labels)
            engine.backward((LATE_STEP, index), gradient)

        return tokens.size / _median_seconds(both_passes, engine)

    speeds = {"": speed(engine)}
    engine.inner_step(LATE_STEP)
    peak = engine.peak_memory() - before
    peak_flops = engine.peak_flops()
    stage = engine.spec.stage
    if not engine.computes_on.has_fp8_products:
        config = replace(config, local=replace(config.local, dtype=engine.computes_on.compute_type))
    planned_speeds = [tokens.size / predict(config, engine, peak_flops) for predict in PLANNED_SECONDS.all()]
    planned = stage_memory(Sections(**Sections.taken_from(config)), stage, on_gpu=True).gpu
    engine = _open_engine(replace(config, local=replace(config.local, compile=True)), 0)
    assert engine.compilation is not None
    if engine.compilation.chosen:
        speeds["compiled_"] = speed(engine)
    needed_flops = 6 * len(stage.layers) * matrix_parameters(config.model)  # of a token, without what is recomputed
    result.measured = {
        **{f"{path}tokens_per_s": round(rate) for path, rate in speeds.items()},
        **({"planned_tokens_per_s": round(planned_speeds[0])} if planned_speeds else {}),
        **{f"{path}share_of_peak": float(f"{rate * needed_flops / peak_flops:.2g}") for path, rate in speeds.items()},
        "card_mb": round(peak / 1e6),
        "planned_card_mb": round((planned.total - planned.imports) / 1e6),
    }
    if not engine.compilation.chosen:
        result.measured["compiled"] = without_personal_details(engine.compilation.take_notice())


def _median_seconds(work: Callable[[int], object], engine: StageEngine) -> float:
    seconds: list[float] = []
    while len(seconds) < 2 or sum(seconds[1:]) < TIMED_S:  # the first pass loads kernels
        began = time.perf_counter()
        work(len(seconds))
        accelerator(engine.device).synchronize()
        seconds.append(time.perf_counter() - began)
    return float(np.median(seconds[1:]))


TRIALS: dict[str, Callable[[Replica, TrialResult], None]] = {
    "two stages": partial(_training, dtype="fp32", limit=FP32_TOLERANCE),
    "check of work": _check_of_work,
    "serving": _serving,
    "LoRA on 4 bits": _lora,
    "local steps": partial(_training, dtype="auto", limit=TOLERANCE, averaging=AveragingConfig(interval=STEPS)),
    "Muon and compression": partial(
        _training,
        dtype="fp32",
        limit=TOLERANCE,
        optimizer=OptimizerConfig(name="muon", warmup_steps=0),
        codec=CodecConfig(name="transform"),
    ),
    "open run": _open_run,
    "open run's plan": _open_plan,
    "speed": _speed,
}
