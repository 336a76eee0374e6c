"""Chooses the defaults for training a pretrained model, where they differ from those of a new model.

`pretrained.with_pretrained` applies them to the settings that the user has not given. A *lesson* is a short fine-tuning
that teaches the model a few facts, with *ordinary* examples mixed in so that it keeps its abilities.
"""

from __future__ import annotations

from orchestrator.config.given import Given
from orchestrator.config.invitation import invitation_of
from orchestrator.config.run_config import RunConfig
from orchestrator.data.config import EXAMPLE_ORDINARY
from sharding.architecture import ALL_LINEAR

# Usual peak learning rates. The default of a training run from scratch would erase what the model knows.
FULL_RATE = 2e-5
LORA_RATE = 2e-4
DPO_DIVISOR = 10
"""Preference tuning takes lower rates: its loss does not keep the model from unlearning both answers."""
WARMUP_SHARE = 0.05
MAX_WARMUP_STEPS = 100
MICROBATCHES = 4
MICROBATCH_SIZE = 2
"""Sequences for each rank. Rows are as long as the longest conversation, and few data need many small steps."""
VALIDATION_SAMPLES = 64

LESSON: Given = {
    "model.lora_rank": 16,
    "data.ordinary": [EXAMPLE_ORDINARY],
    "train.validate_every": 10,
    "train.validation_microbatches": 6,
    "optimizer.lr": 1e-3,
}
"""A lesson's defaults, with which a few facts are learned in a few steps; see benchmarks/studies/fine_tuning.md."""


def tuning_defaults(config: RunConfig, given: Given) -> Given:
    """Return the defaults for training a pretrained model. `config` has the settings `given`, and the model's own."""
    invitation = invitation_of(config)
    # All sites must use the same defaults, and the invitations of old releases had none for fine-tuning.
    if not config.site.trains or (invitation and invitation.has_former_defaults):
        return {}
    size = MICROBATCH_SIZE * config.local.row_ranks
    defaults: Given = {"train.seq_len": "auto", "train.num_microbatches": max(MICROBATCHES, config.layout.replicas)}
    if not config.data.mix:
        defaults["data.source"] = ""  # a command that trains refuses this
    if not config.train.epochs:
        defaults["train.steps"] = "auto"
    if "train.microbatch_size" not in given:
        defaults |= {"train.microbatch_size": size, "train.validation_microbatches": -(-VALIDATION_SAMPLES // size)}
    # A lesson trains a new LoRA adapter, unless it continues one or the user has set `model.lora_rank=0`.
    has_new_adapter = not config.model.adapter and (config.model.lora_rank or "model.lora_rank" not in given)
    if config.train.teaches and has_new_adapter:
        has_ordinary = bool(config.data.ordinary) or "data.ordinary" not in given
        defaults |= LESSON | {"data.packing": config.model.can_pack, "train.similar_questions": has_ordinary}
    rank = config.model.lora_rank if "model.lora_rank" in given else defaults.get("model.lora_rank")
    if rank:
        # With peft's defaults, a small model learns next to nothing in the few steps of a small file.
        defaults |= {"model.lora_alpha": 2.0 * rank, "model.lora_targets": [ALL_LINEAR]}
    return defaults


def schedule_defaults(config: RunConfig, given: Given) -> Given:
    """Return the defaults of the learning rate. `config` has the `tuning_defaults`."""
    train = config.train
    return {
        "optimizer.lr": (LORA_RATE if config.model.lora_rank else FULL_RATE) / (DPO_DIVISOR if train.has_pairs else 1),
        "optimizer.warmup_steps": warmup_steps(train.steps),
        "train.auto_warmup": bool(train.epochs or train.auto_steps) and "optimizer.warmup_steps" not in given,
    }


def warmup_steps(steps: int) -> int:
    """Return the default of `optimizer.warmup_steps` for a fine-tuning of this many steps."""
    return min(MAX_WARMUP_STEPS, round(WARMUP_SHARE * steps))
