"""The settings on which a run's losses depend. After a resume has changed one, a higher loss is no divergence.

The catalog rejects a checkpoint whose loss is far above that of earlier ones, and a resumed run keeps its earlier best
step. Both compare losses, so both ask `changed_setting` whether the losses are comparable.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any

import yaml

type Sections = Mapping[str, Mapping[str, Any]]

MEASURE = (
    *("train.objective", "train.dpo_beta", "train.similar_questions"),
    *("train.loss", "train.loss_options", "train.loss_hash", "train.columns"),
)
"""The settings that decide what a loss measures."""
CODE = ("model.block_hash", "model.block_options", "model.codec_ends")
"""The settings that name the code without which a checkpoint cannot be loaded."""
COMPUTATION = (
    *("train.seq_len", "model.mask_documents", "model.separator_id"),
    *("model.rope_theta", "model.rope_scaling", "model.rope_factor", "model.rope_original_positions"),
    *("model.rope_low_freq_factor", "model.rope_high_freq_factor", "model.norm_eps", "model.architecture"),
    *("model.block_layers", "model.frozen", "model.lora_alpha", "model.lora_dropout", "model.dropout"),
    *("codec.name", "codec.forward", "codec.ratio", "codec.bits", "codec.overrides"),
    *("codec.options", "codec.source_hash"),
)
"""The settings of the forward pass. With another value, the same parameters compute something else, so the loss may
jump."""


def changed_setting(before: Sections, now: Sections, keys: Iterable[str] = (*MEASURE, *CODE, *COMPUTATION)) -> str:
    """Return the first of these settings that differs between two runs; empty if none does."""
    for key in keys:
        section, _, name = key.partition(".")
        old = before.get(section, {})
        new = now.get(section, {})
        if name in old and name in new and old[name] != new[name]:
            return key
        if key == "train.loss" and old and new and old.get(name, "") != new.get(name, ""):  # old configs omit it
            return key
    return ""


def depends_on_rows(settings: Sections) -> bool:
    """Whether the size of a run's loss says nothing about its parameters.

    That is so if the data weight it, as advantages do, and if a live source makes other rows as the run goes on.
    """
    is_live = str(settings.get("data", {}).get("source")).startswith("part:")
    return is_live or bool(settings.get("train", {}).get("columns"))


@lru_cache(maxsize=32)
def sections_of(config: str) -> Sections:
    """Return the sections of a manifest's config; none if it cannot be read."""
    try:
        parsed = yaml.load(config, yaml.CSafeLoader if yaml.__with_libyaml__ else yaml.SafeLoader)
    except yaml.YAMLError, ValueError, RecursionError:
        return {}
    sections = parsed.items() if isinstance(parsed, dict) else ()
    return {name: values for name, values in sections if isinstance(values, dict)}
