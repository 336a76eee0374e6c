"""One stage of the shipped recipe on the processor, beside transformers' Qwen3; and how often torch compiles."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from statistics import median
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.card.counts import DOCUMENTS, LATE_STEP, labels_of
from orchestrator.config.run_config import RunConfig
from sharding.config import ModelConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.model.stage import build_stage
from sharding.packed_rows import text_positions
from sharding.plan.partition import StageSpec
from sharding.pretrained.names import hub_name
from sharding.sections import Sections

MICROBATCHES = 100


class Qwen3Stage(nn.Module):
    """transformers' layers with the weights of one of our middle stages, called as its `Qwen3Model` calls them."""

    def __init__(self, model: ModelConfig, stage: StageSpec) -> None:
        from transformers.models.qwen3 import modeling_qwen3

        super().__init__()
        self._qwen3: Any = modeling_qwen3
        self._config = self._qwen3.Qwen3Config(
            hidden_size=model.hidden_size,
            intermediate_size=model.intermediate_size,
            num_hidden_layers=model.num_layers,
            num_attention_heads=model.num_heads,
            num_key_value_heads=model.num_kv_heads,
            head_dim=model.head_size,
            rms_norm_eps=model.norm_eps,
            rope_parameters={"rope_type": "default", "rope_theta": model.rope_theta},
            attn_implementation="sdpa",
        )
        self.layers = nn.ModuleDict({str(n): self._qwen3.Qwen3DecoderLayer(self._config, n) for n in stage.layers})
        ours = build_stage(model, stage, 0).state_dict()
        self.load_state_dict({hub_name(name).removeprefix("model."): ours[name] for name in ours}, assign=True)
        self.rotary_emb = self._qwen3.Qwen3RotaryEmbedding(self._config)

    def forward(self, x_BTD: Tensor, positions_BT: Tensor) -> Tensor:
        """transformers finds the documents in the positions, and builds their mask."""
        mask = self._qwen3.create_causal_mask(self._config, x_BTD, None, None, position_ids=positions_BT)
        angles = self.rotary_emb(x_BTD, positions_BT)
        for layer in self.layers.values():
            x_BTD = layer(x_BTD, attention_mask=mask, position_embeddings=angles)
        return x_BTD


def engine_of(config: RunConfig, stage: StageSpec, *, compiles: bool) -> StageEngine:
    """Return an engine on the processor, with checks and guards on. Raises RuntimeError if it cannot compile."""
    local = replace(config.local, device="cpu", dtype="fp32", compile=compiles)
    engine = StageEngine(EngineSpec(**Sections.taken_from(config, local=local), stage=stage))
    engine.checks.measures = True
    engine.guard.is_on = True
    if engine.compilation is not None and not engine.compilation.chosen:
        raise RuntimeError(engine.compilation.take_notice())
    return engine


def _our_microbatch(engine: StageEngine, documents: Sequence[int]) -> Callable[[], object]:
    """Return a function for both passes, from message to message."""
    labels_BT = labels_of(documents)
    codecs = engine._codecs
    x_BTD = torch.randn(*labels_BT.shape, engine.spec.model.hidden_size)
    given = codecs.before.forward.encode(x_BTD, codecs.known(labels_BT))
    gradient = codecs.after.backward.encode(x_BTD, codecs.known(labels_BT))

    def run() -> None:
        key = LATE_STEP, len(engine.counted)
        # A codec remembers the message that it has decoded last, so each microbatch gets new ones.
        if engine.spec.stage.head:
            engine.loss(key, (*given[:1], *given[1:]), labels_BT, 1.0)
            return
        engine.forward(key, (*given[:1], *given[1:]), True, labels_BT)
        engine.backward(key, (*gradient[:1], *gradient[1:]))

    return run


def _their_microbatch(stage: Qwen3Stage, width: int, documents: Sequence[int]) -> Callable[[], object]:
    positions_BT = torch.from_numpy(text_positions((tuple(documents),)))
    x_BTD = torch.randn(*positions_BT.shape, width)
    return lambda: stage(x_BTD.detach().requires_grad_(), positions_BT).backward(x_BTD)


def speeds(config: RunConfig, stage: StageSpec, repeats: int, documents: Sequence[int] = DOCUMENTS) -> dict[str, float]:
    """Return the medians of the ratios of processor time. The four contenders take turns, with one thread."""
    ours = [engine_of(config, stage, compiles=compiles) for compiles in (False, True)]
    theirs = [Qwen3Stage(config.model, stage) for _ in range(2)]
    with patch.dict(os.environ, TORCHDYNAMO_DISABLE="0"):
        for layer in theirs[1].layers.values():
            layer.compile(fullgraph=True)
    contenders = [_our_microbatch(engine, documents) for engine in ours]
    contenders += [_their_microbatch(peer, config.model.hidden_size, documents) for peer in theirs]
    turns = [list(map(_seconds, contenders)) for _ in range(1 + repeats)]
    eager, compiled, eager_torch, compiled_torch = np.array(turns[1:]).T  # the first turn compiles the peer
    return {
        "speed_over_eager_torch": median(eager_torch / eager),
        "speed_over_compiled_torch": median(compiled_torch / compiled),
        "compiled_over_eager": median(eager / compiled),
        "eager_tokens_per_s": sum(documents) / median(eager),
    }


def _seconds(work: Callable[[], object]) -> float:
    began = time.process_time()
    work()
    return time.process_time() - began


def recompilations(config: RunConfig, stage: StageSpec, microbatches: int = MICROBATCHES) -> int:
    """Return how many graphs torch compiles after an engine's start, for rows of other lengths and documents each.

    A shard would compute such inputs without a graph. Here torch may compile, so that they are counted.
    """
    engine = engine_of(config, stage, compiles=True)
    rng = np.random.default_rng(0)
    compiled = torch._dynamo.utils.counters["stats"]
    before = compiled["unique_graphs"]
    with patch.object(torch.compiler, "set_stance", nullcontext):
        for _ in range(microbatches):
            tokens = int(rng.integers(config.train.seq_len // 2, config.train.seq_len + 1))
            starts = np.sort(rng.choice(np.arange(1, tokens), rng.integers(16), replace=False))
            _our_microbatch(engine, np.diff([0, *starts, tokens]).tolist())()
    return int(compiled["unique_graphs"] - before)
