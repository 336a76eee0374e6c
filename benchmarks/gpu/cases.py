"""What is trained, by Tessera and by its peers. All take the same tokens in a step, and keep master weights in fp32."""

from __future__ import annotations

import json
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np

from sharding.config import ModelConfig, PresetName
from sharding.plan.presets import PRESETS

LORA_RANK = 16
LEARNING_RATE = 3e-4
DOCUMENT_TOKENS = 700
"""The mean length of a document in rows of 4,096 tokens."""
_STEPS_OF_DATA = 64


@dataclass(frozen=True)
class Peer:
    """Another trainer with one of its settings. The fastest setting of each trainer counts."""

    trainer: Literal["torchtitan", "transformers"]
    rows: int
    """The rows of a microbatch."""
    uses_fsdp: bool = False
    """Whether torchtitan computes with FSDP's copies in bf16, as its published runs do, and not under autocast."""
    fp8_filter: str = ""
    """The layers that torchtitan's tensorwise float8 leaves out. Empty: it has no products in FP8."""

    def __str__(self) -> str:
        in_fp8 = f", float8 but for {self.fp8_filter}" if self.fp8_filter else ""
        return f"{self.trainer}{' with FSDP' if self.uses_fsdp else ''}{in_fp8}, microbatches of {self.rows}"


@dataclass(frozen=True)
class Case:
    """One training."""

    preset: PresetName
    peers: tuple[Peer, ...] = ()
    architecture: dict[str, Any] = field(default_factory=dict)
    """What a `model.config` has besides the sizes of the preset. Empty: the built-in decoder trains."""
    masks_documents: bool = False
    has_lora: bool = False
    stages: int = 1
    replicas: int = 1
    seq_len: int = 4096
    rows: int = 4
    """The rows of Tessera's microbatches."""
    step_rows: int = 32
    profiled_step: int = 14
    """By this step, a run has usually loaded its compiled kernels."""
    device: Literal["cuda", "cpu"] = "cuda"
    layers: int = 0
    """0: as many as the preset has."""
    dtype: Literal["", "bf16", "fp8"] = ""
    """`local.dtype`. With one, the run loads its kernels before its first step, which saves the GPU's time."""

    @property
    def model(self) -> ModelConfig:
        """The sizes of the preset."""
        values: dict[str, Any] = {"preset": self.preset, **PRESETS[self.preset]}
        values["vocab_size"] = values["vocab_size"] or 256
        values["num_layers"] = self.layers or values["num_layers"]
        return ModelConfig(**values)

    @property
    def step_tokens(self) -> int:
        """The tokens of a step."""
        return self.step_rows * self.seq_len

    @property
    def separator(self) -> int:
        """The id in which documents end."""
        return self.model.vocab_size - 1

    @property
    def compiles(self) -> bool:
        """Whether Tessera's defaults compile kernels for it."""
        return self.device == "cuda"

    @property
    def library_config(self) -> dict[str, Any]:
        """The model as transformers' config.json describes it."""
        model = self.model
        return {
            "model_type": "llama",
            "vocab_size": model.vocab_size,
            "hidden_size": model.hidden_size,
            "intermediate_size": model.intermediate_size,
            "num_hidden_layers": model.num_layers,
            "num_attention_heads": model.num_heads,
            "num_key_value_heads": model.num_kv_heads,
            "head_dim": model.head_size,
            "max_position_embeddings": self.seq_len,
            "rope_parameters": {"rope_type": "default", "rope_theta": model.rope_theta},
            "tie_word_embeddings": False,
        } | self.architecture

    def settings(self, folder: Path) -> list[str]:
        """Return the settings of Tessera's run, and write the files that they name, but for `base_folder`.

        Without `dtype`, types, kernels and ZeRO are the defaults. Like its peers, it neither validates nor saves.
        """
        settings = [
            f"data.source={write_tokens(self, folder)}",
            f"train.seq_len={self.seq_len}",
            f"train.microbatch_size={self.rows}",
            f"train.num_microbatches={self.step_rows // self.rows}",
            f"optimizer.lr={LEARNING_RATE}",
            f"layout.stages={self.stages}",
            f"layout.replicas={self.replicas}",
            f"local.device={self.device}",
            "train.steps=1000",
            "train.validate_every=0",
            "train.local_snapshot_interval=0",
            "checkpoint.interval=1000",
        ]
        if self.dtype:
            settings += [f"local.dtype={self.dtype}", f"local.compile={str(self.compiles).lower()}"]
        if self.layers:
            settings.append(f"model.num_layers={self.layers}")
        if self.masks_documents:
            settings += ["model.mask_documents=true", f"model.separator_id={self.separator}"]
        if self.has_lora:
            lora = [f"model.lora_rank={LORA_RANK}", "model.lora_targets=[all-linear]"]
            return [*settings, f"model.pretrained={base_folder(folder)}", *lora]
        if self.architecture:
            config = folder / f"{self.architecture['model_type']}.json"
            config.write_text(json.dumps(self.library_config))
            return [*settings, f"model.config={config}"]
        return [*settings, f"model.preset={self.preset}", f"model.vocab_size={self.model.vocab_size}"]

    def tiny(self) -> Case:
        """Return a case of the same kind for a CPU, where only transformers is a peer."""
        is_alone = self.stages * self.replicas > 1 or self.masks_documents or self.dtype
        peers = () if is_alone else (Peer("transformers", 2),)
        smaller = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16, "num_hidden_layers": 1}
        architecture = {name: smaller.get(name, value) for name, value in self.architecture.items()}
        sizes: dict[str, Any] = {"preset": "tiny-1.5m", "seq_len": 32, "rows": 2, "step_rows": 4, "profiled_step": 3}
        return replace(self, **sizes, peers=peers, architecture=architecture, device="cpu")


_MIXTURE = {
    "model_type": "qwen3_moe",
    "num_hidden_layers": 4,
    "num_experts": 64,
    "num_experts_per_tok": 8,
    "moe_intermediate_size": 768,
    "norm_topk_prob": True,
}
_TRANSFORMERS = Peer("transformers", 8)
_SHORT_1B = Case("1b", step_rows=16, profiled_step=7, dtype="bf16")
_WIDE = Case("8b", step_rows=16, profiled_step=7, layers=6, dtype="bf16")


def _in_fp8(case: Case, peer_rows: int) -> Case:
    """Return a case with FP8 products. torchtitan may leave out small layers, in case that is faster."""
    filters = ("output", "output,auto_filter_small_kn")
    peers = tuple(Peer("torchtitan", peer_rows, uses_fsdp=True, fp8_filter=names) for names in filters)
    return replace(case, dtype="fp8", peers=peers)


CASES = {
    "1b": Case("1b", (Peer("torchtitan", 8, uses_fsdp=True), Peer("torchtitan", 8), _TRANSFORMERS)),
    "3b": Case("3b", (Peer("torchtitan", 4, uses_fsdp=True), Peer("torchtitan", 4)), profiled_step=7),
    "masks": Case("1b", (Peer("torchtitan", 8, uses_fsdp=True),), masks_documents=True),
    "config": Case("1b", (_TRANSFORMERS,), architecture={"model_type": "qwen3"}),
    "mixture": Case("1b", (_TRANSFORMERS,), architecture=_MIXTURE),
    "lora": Case("1b", (_TRANSFORMERS,), has_lora=True),
    "stages": Case("1b", stages=2),
    "replicas": Case("1b", replicas=2),
    "1b_fp8": _in_fp8(_SHORT_1B, 8),
    "wide_fp8": _in_fp8(_WIDE, 8),
    "1b_bf16": _SHORT_1B,
    "wide_bf16": _WIDE,
}
"""The peers' microbatches are the largest that should fit an H200 without recomputation."""


def base_folder(folder: Path) -> Path:
    """Return the place of the model that LoRA tunes."""
    return folder / "base"


def write_tokens(case: Case, folder: Path) -> Path:
    """Write ids with the frequencies of a language, in documents of random lengths, unless they exist."""
    path = folder / "ids.npy"
    if not path.exists():
        generator = np.random.default_rng(0)
        count = _STEPS_OF_DATA * case.step_rows * (case.seq_len + 1)
        ids = (case.separator ** generator.random(count)).astype(np.uint32)  # Zipf's law
        ids[generator.random(count) < 4096 / DOCUMENT_TOKENS / case.seq_len] = case.separator
        np.save(path, ids)
    return path
