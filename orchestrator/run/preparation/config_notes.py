"""Finds the values of a model's config.json that do not take effect. Such configs run, so these are warnings.

A user may build on a config.json of Hugging Face, and expect all its keys to apply. At the start of a run, each key
that Tessera ignores or overrides gives a `SettingNotApplied` with the reason.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from actors.run_events.settings import SettingNotApplied
from orchestrator.config.new_architecture import EXAMPLES
from orchestrator.config.run_config import RunConfig
from orchestrator.data.tokens.tokenizer import Tokenizer
from sharding.architecture import BALANCE_SWITCH, BALANCE_WEIGHTS, config_value
from sharding.config import ModelConfig
from sharding.extensions import Hook
from sharding.pretrained.config_keys import IgnoredValue, misspelt_values
from sharding.pretrained.config_source import config_source

Notes = Iterator[SettingNotApplied]
Z_LOSSES = ("z_loss_coefficient", "router_z_loss_coef")
_NEW_CONFIG: Hook[Callable[..., dict[str, Any]]] = Hook("sharding", "new_model", "new_config")
"""Returns the config that transformers makes of a file's content, for a vocabulary and a padding token."""
_IGNORED_VALUES: Hook[Callable[..., list[IgnoredValue]]] = Hook("sharding", "ignored_values", "ignored_values")
"""Returns the values of a file's content that its family in transformers does not read."""


def unused_in_config(config: RunConfig) -> Notes:
    """Yield the values of the model's config.json that have no effect, or only that of another value."""
    model = config.model
    if not (content := _content(config)):
        return
    if _is_passed_over(config, content):
        reason = "the file has changed, and a resume takes the checkpoint's config unless the command names the file"
        yield SettingNotApplied.of("model.config", model.config, reason)
        return
    for ignored in _ignored(model, content):
        advice = f" (did you mean {ignored.meant}?)" if ignored.meant else ""
        yield _note(ignored.key, ignored.value, ignored.reason + advice)
    yield from _balance(model, content)
    for key in Z_LOSSES:
        if weight := config_value(content, key):
            yield _note(key, weight, "the only z-loss is that of train.z_loss")
    if model.is_new_architecture:
        if config_value(content, "tie_word_embeddings"):
            yield _note("tie_word_embeddings", True, "the embedding and the head are trained apart", False)
        if quantization := content.get("quantization_config"):
            yield _note("quantization_config", quantization, "a new model is not quantised")


def replaced_ids(config: RunConfig, tokenizer: Tokenizer) -> Notes:
    """Yield the special ids of a new model's config.json that are not those of the run's tokenizer."""
    content = _content(config) if config.model.is_new_architecture else {}
    if not content:
        return
    subwords = tokenizer.as_subwords()
    ids = {name: token for token, name in subwords.added.items()}
    own = {
        "pad_token_id": subwords.padding if config.model.pad_token_id < 0 else config.model.pad_token_id,
        "bos_token_id": ids.get(subwords.special_tokens.get("bos_token", "")),
        "eos_token_id": tokenizer.separator,
    }
    for key, token in own.items():
        stated = config_value(content, key)
        if stated is not None and token not in (stated if isinstance(stated, list) else [stated]):
            yield _note(key, stated, "the tokenizer decides the special tokens", token)


def _note(key: str, value: Any, reason: str, used: object = None) -> SettingNotApplied:
    return SettingNotApplied.of(f"config.json: {key}", value, reason, used)


def _content(config: RunConfig) -> dict[str, Any]:
    """Return the content of the config.json, if this site has chosen it. A resume may do without the file."""
    model = config.model
    source = model.config or model.pretrained
    if source and not config.mesh.has_ticket:
        with contextlib.suppress(ValueError):
            return config_source(str(EXAMPLES.get(source, source)), model.revision).content
    return {}


def _is_passed_over(config: RunConfig, content: Mapping[str, Any]) -> bool:
    """Whether a resumed run uses its checkpoint's config, although the file that it came from has changed since."""
    model = config.model
    if not (model.config and model.generic and config.checkpoint.named) or "model.config" in config.checkpoint.named:
        return False
    new_config = _NEW_CONFIG.require("model.config")
    try:
        current = new_config(content, model.vocab_size, model.pad_token_id)
    except ValueError:
        return True
    return any(model.generic.config.get(key, value) != value for key, value in current.items())


def _ignored(model: ModelConfig, content: Mapping[str, Any]) -> list[IgnoredValue]:
    """Return the values that nothing reads.

    A published file has many keys for other programs, so of a pretrained model only the likely typos are returned.
    """
    if model.generic is None:
        return list(misspelt_values(content))
    ignored_values = _IGNORED_VALUES.require("A model of transformers' own layers")
    return [ignored for ignored in ignored_values(content) if ignored.meant or not model.is_pretrained]


def _balance(model: ModelConfig, content: Mapping[str, Any]) -> Notes:
    """Yield a note if the config's weight of the experts' load-balancing loss is not the one that the run uses."""
    key = next((name for name in BALANCE_WEIGHTS if config_value(content, name) is not None), "")
    weight = config_value(content, key)
    if not (key and model.generic and model.balanced_layers):
        return
    if model.generic.has_balancing_bias:
        if weight:
            yield _note(key, weight, "a bias balances these experts, at the rate of model.expert_balance")
    elif weight != model.balance_strength:
        reason = f"{BALANCE_SWITCH} is not true, and model.expert_balance is not set"
        if model.balance_strength != model.generic.usual_balance(is_new=not model.is_pretrained):
            reason = "model.expert_balance goes before it"
        yield _note(key, weight, reason, model.balance_strength)
