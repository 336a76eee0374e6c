"""Generation through stages in one process, and by the plain model for comparison."""

from __future__ import annotations

import numpy as np

from orchestrator.artifacts.export.generation import TextModel
from sharding.engine.spec import EngineSpec
from sharding.generation.batch import NO_TOKEN, Batch, NewSequence
from sharding.generation.engine import ServingEngine
from sharding.local_config import LocalConfig
from sharding.model.sampling import GREEDY
from sharding.model.stage import build_stage
from sharding.plan.partition import partition, whole_stage

CPU = LocalConfig(device="cpu")


def serving_engines(model, stages, kept=None, local=CPU, rank=0, rendezvous=""):
    specs = [
        EngineSpec(model=model, stage=stage, local=local, rank=rank, rendezvous=rendezvous)
        for stage in partition(model, stages)
    ]
    return [ServingEngine(spec, kept or {}) for spec in specs]


def answers(engines, prompts, tokens, *, piece=5, version=0):
    """Return the greedy answers of prompts that share their batches, so that pieces of prompts meet single tokens."""
    texts, done = [list(prompt) for prompt in prompts], [0] * len(prompts)
    opened = tuple(NewSequence(slot, len(prompt), len(prompt) + tokens - 1) for slot, prompt in enumerate(prompts))
    while slots := [slot for slot, text in enumerate(texts) if len(text) < len(prompts[slot]) + tokens]:
        pieces = [texts[slot][done[slot] : done[slot] + piece] for slot in slots]
        sizes, x = tuple(zip(slots, map(len, pieces), strict=True)), None
        for engine in engines:
            x = engine.generate(Batch(version, (), opened, sizes, np.concatenate(pieces).astype(np.int32), x))
        opened = ()
        for (slot, size), token in zip(sizes, x.tolist(), strict=True):
            done[slot] += size
            texts[slot] += [] if token == NO_TOKEN else [token]
    for engine in engines:
        engine.generate(Batch(freed=tuple(range(len(prompts)))))
    return [text[len(prompt) :] for text, prompt in zip(texts, prompts, strict=True)]


def plain_answers(model, prompts, tokens, *, kept=None, values=None, seed=0):
    """Return what `tessera generate` writes. `values`: parameters by name that are not the initial ones."""
    module = build_stage(model, whole_stage(model), seed).requires_grad_(False)
    for name, parameter in module.named_parameters():
        parameter.copy_((values or {}).get(name, parameter))
    text_model = TextModel(module, model, None, (), False, 0, kept or {})
    return [list(text_model.tokens(prompt, tokens, GREEDY)) for prompt in prompts]


def prompts_for(model, *lengths):
    return [np.random.default_rng(length).integers(0, model.vocab_size, length).tolist() for length in lengths]
