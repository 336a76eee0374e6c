"""Gives a resumed run the tokenizer with which an earlier release has begun it."""

from __future__ import annotations

import contextlib
import dataclasses

from orchestrator.artifacts.saved.saved_settings import saved_settings
from orchestrator.config.run_config import RunConfig
from orchestrator.data.tokens.tokenised import chosen_tokenizer
from orchestrator.data.tokens.tokenizer import fingerprint_of
from orchestrator.run.checkpoints.resume import chosen_checkpoint


def with_earlier_tokenizer(config: RunConfig) -> RunConfig:
    """Leave out the tokens that a tokenizer's side files add, if the run began without them.

    The model has no embeddings for those tokens.
    """
    data = config.data
    if not (config.checkpoint.resume and config.site.chooses_start) or data.tokenizer in ("bytes", "bpe"):
        return config
    with contextlib.suppress(ValueError, KeyError):  # reading the data, or choosing the checkpoint, says what is wrong
        if not data.tokenizer_hash and (earlier := chosen_tokenizer(data).earlier.with_fewer_tokens):
            saved = saved_settings(chosen_checkpoint(config, frozenset())[0])["data"]["tokenizer_hash"]
            if saved == fingerprint_of(earlier):
                return dataclasses.replace(config, data=dataclasses.replace(data, tokenizer_hash=saved))
    return config
