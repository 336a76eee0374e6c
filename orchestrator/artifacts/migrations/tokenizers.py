"""Recognises a tokenizer that an earlier release has made of the same files."""

from __future__ import annotations

import contextlib
from dataclasses import replace

from orchestrator.config.run_config import RunConfig
from orchestrator.data.errors import DataError
from orchestrator.data.tokens.tokenised import chosen_tokenizer


def was_read_otherwise(config: RunConfig, fingerprint: str) -> bool:
    """Whether an earlier release has made a tokenizer with this fingerprint of the files that the run names."""
    with contextlib.suppress(DataError):
        if config.data.tokenizer not in ("bytes", "bpe"):
            return chosen_tokenizer(replace(config.data, tokenizer_hash=fingerprint)).parse().fingerprint == fingerprint
    return False
