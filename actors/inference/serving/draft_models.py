"""The small public models that `serve.draft_model=auto` chooses from for speculative decoding. Does not import torch.

A family is recognised by its architecture and the size of its vocabulary, so its fine-tunings and quantised copies are,
too. A wrong guess changes no answer: the gateway warns of another tokenizer, and stage 0 soon stops asking for drafts.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

from actors.interface.serve_config import ServeConfig
from sharding.config import ModelConfig
from sharding.generation.batch import can_roll_back
from sharding.plan.flops import forward_flops
from sharding.plan.partition import whole_stage
from sharding.plan.presets import parameter_count

log = logging.getLogger(__name__)
AUTO = "auto"
LEAST_RATIO = 2.0
"""A token of the served model must cost this many times as much as one of its draft model."""
WORKING_BYTES = 256 << 20
"""The memory for a draft model's caches and passes."""


@dataclass(frozen=True)
class DraftModel:
    """A model on the Hub that needs no account, with its sizes, so that a plan asks nobody for them."""

    name: str
    families: tuple[str, ...]
    """The values of transformers' `model_type` of the models that have its tokenizer."""
    vocab_sizes: tuple[int, ...]
    """The vocabulary sizes of the models in `families`, which differ by unused rows."""
    sizes: ModelConfig

    @property
    def download_bytes(self) -> int:
        """All are published in bf16, with one table for embedding and head."""
        return 2 * (parameter_count(self.sizes) - self.sizes.vocab_size * self.sizes.hidden_size)

    def memory(self, value_bytes: int) -> int:
        """Return what it takes on a device that computes with values of this size."""
        return value_bytes * parameter_count(self.sizes) + WORKING_BYTES


def _sizes(vocab: int, width: int, inner: int, layers: int, heads: int, kv_heads: int, head: int) -> ModelConfig:
    return ModelConfig(
        vocab_size=vocab,
        hidden_size=width,
        intermediate_size=inner,
        num_layers=layers,
        num_heads=heads,
        num_kv_heads=kv_heads,
        head_dim=head,
    )


DRAFT_MODELS = (
    DraftModel("HuggingFaceTB/SmolLM2-135M-Instruct", ("llama",), (49_152,), _sizes(49_152, 576, 1536, 30, 9, 3, 64)),
    DraftModel("unsloth/Llama-3.2-1B-Instruct", ("llama",), (128_256,), _sizes(128_256, 2048, 8192, 16, 32, 8, 64)),
    DraftModel("Qwen/Qwen2.5-0.5B-Instruct", ("qwen2",), (151_936, 152_064), _sizes(151_936, 896, 4864, 24, 14, 2, 64)),
    DraftModel("Qwen/Qwen3-0.6B", ("qwen3", "qwen3_moe"), (151_936,), _sizes(151_936, 1024, 3072, 28, 16, 8, 128)),
    DraftModel(
        "unsloth/gemma-3-1b-it",
        ("gemma3", "gemma3_text"),
        (262_144, 262_208),
        _sizes(262_144, 1152, 6912, 26, 4, 1, 256),
    ),
)
"""Meta's and Google's own uploads need an account, so copies of them are named."""


def known_draft_model(serve: ServeConfig, model: ModelConfig) -> DraftModel | None:
    """Return the one of DRAFT_MODELS that the settings name or that `auto` chooses, if the model can take drafts."""
    if not (serve.max_drafts and model.is_pretrained and can_roll_back(model)):
        return None
    if serve.draft_model != AUTO:
        return next((one for one in DRAFT_MODELS if one.name == serve.draft_model), None)
    family = model.generic.model_type if model.generic else model.family
    vocab_size = model.vocab_size - model.added_tokens
    related = (one for one in DRAFT_MODELS if family in one.families and vocab_size in one.vocab_sizes)
    return next((one for one in related if _token_flops(model) >= LEAST_RATIO * _token_flops(one.sizes)), None)


def draft_source(serve: ServeConfig, model: ModelConfig) -> str:
    """Return the name or folder of a run's draft model; empty if it has none.

    `auto` chooses none beside a training run, whose memory was planned without it.
    """
    if serve.draft_model != AUTO:
        return serve.draft_model
    chosen = known_draft_model(serve, model) if serve.only else None
    return chosen.name if chosen else ""


def has_room(serve: ServeConfig, model: ModelConfig, free_bytes: int, value_bytes: int) -> bool:
    """Whether the draft model of `auto` leaves the caches their room. One that the user has named is always tried."""
    if serve.draft_model != AUTO or (chosen := known_draft_model(serve, model)) is None:
        return True
    needed = chosen.memory(value_bytes)
    room = max(0, free_bytes - (serve.cache_mb << 20))
    if needed > room:
        log.warning("%s makes no drafts: it needs %d MiB, and %d are left.", chosen.name, needed >> 20, room >> 20)
    return needed <= room


def _token_flops(model: ModelConfig) -> float:
    return forward_flops(model, whole_stage(model), 1)
