"""Finds at the start of a fine-tuning the tokens that its model has never learned, and gives them rows to train.

A tokenizer may have added tokens, such as the marks of a chat template, for which the embedding and the head have no
row, or only an untrained one. Missing rows are appended (`model.added_tokens`). LoRA freezes both tables, so there the
rows of such tokens in the data are trained as well (`model.trained_tokens`).
"""

from __future__ import annotations

from dataclasses import replace

from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.tokens.tokenised import named_tokenizer
from orchestrator.run.preparation.added_tokens import added_tokens, occurring
from sharding.config import ModelConfig
from sharding.plan.presets import table_width
from sharding.pretrained.model_tensors import ModelTensors
from sharding.pretrained.new_tokens import untrained_rows
from sharding.pretrained.stage_tensors import required_tensor, table_names

MAX_NAMED = 5


def with_new_tokens(config: RunConfig) -> tuple[RunConfig, list[str]]:
    """Return the config with `model.added_tokens` and `model.trained_tokens`, and lines that say so.

    Only the site that begins a run decides this; tickets and invitations tell the others. Raises ValueError.
    """
    model = config.model
    if not (model.pretrained and config.site.starts_all):
        return config, []
    source = None if config.data.is_live else OpenTokens(config.data, config.train)()
    tokenizer = named_tokenizer(config.data) if source is None else source.tokenizer
    names = added_tokens(tokenizer)
    lines = []
    stored = model.vocab_size - model.added_tokens
    rowless = range(stored, tokenizer.vocab_size)
    if rowless and all(token in names for token in rowless):  # otherwise it is the tokenizer of another model
        model = replace(model, vocab_size=rowless.stop, added_tokens=len(rowless))
        lines.append(
            f"The model gets rows for the tokens that its tokenizer has added: {_named(list(rowless), names)}."
        )
    if max(model.trained_tokens, default=0) >= model.vocab_size:
        raise ConfigError(
            f"model.trained_tokens has the id {max(model.trained_tokens)}, but the last one is {model.vocab_size - 1}."
        )
    if model.lora_rank and source is not None and tokenizer.vocab_size <= model.vocab_size:
        # `counted` tokens occur where the loss counts, and `uncounted` ones where it does not, as in prompts.
        counted, uncounted = occurring(source.corpora, names.keys())
        untrained = _untrained(model, counted, names)
        appended = [token for token in counted | uncounted if token >= stored]
        unlearned = sorted({*untrained, *appended})
        model = replace(model, trained_tokens=sorted({*model.trained_tokens, *unlearned}))
        if unlearned:
            lines.append(
                f"The model has never learned {_named(unlearned, names)}, which the data have. So those rows of the "
                "embedding and the head are trained beside the adapters."
            )
    return replace(config, model=model), lines


def _untrained(model: ModelConfig, counted: set[int], names: dict[int, str]) -> list[int]:
    """Return those of the `counted` tokens whose rows in the published head look untrained."""
    if not counted:
        return []
    shape = model.vocab_size - model.added_tokens, table_width(model)
    return untrained_rows(
        required_tensor(model, ModelTensors(model).find, table_names(model)[1], shape), counted, names
    )


def _named(tokens: list[int], names: dict[int, str]) -> str:
    more = f" and {len(tokens) - MAX_NAMED:,} more" if len(tokens) > MAX_NAMED else ""
    return ", ".join(repr(names[token][:40]) for token in tokens[:MAX_NAMED]) + more
