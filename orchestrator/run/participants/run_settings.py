"""Selects the settings that travel in a *ticket*, the text with which another machine joins a run, and reads them back.

A ticket has what the run decides for everybody, such as the model and the optimizer. It must not have paths: they mean
nothing on another machine, and a dishonest ticket could use them to make that machine read its own files. `may_share`
is that rule. A joining user supplies local copies of the model or the data through `with_own_source`.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import yaml

from orchestrator.config.decided import ADAPTER, SOURCE, is_decided
from orchestrator.config.loading import as_dict
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import NAMED_SOURCES, NO_CORPUS, STANDARD_LIBRARY, TEMPLATE_ENDINGS, is_hub_name
from orchestrator.migrations.stored_settings import as_hashed, completed, omitted
from sharding.pretrained.hub import HUB_NAME, is_model_source

LOCAL = (
    "data.cache",
    "data.kept_tokens",
    "data.share_mb",
    "data.fingerprint",
    "data.tokenizer_hash",
    "data.left_out",
    "data.lengthens_rows",
    "data.has_named_field",
    "data.same_samples",
)
"""The settings of the section `data` that a ticket's settings never include."""
NAMED = (*NAMED_SOURCES, "bytes", "bpe", "")
"""The values of a source or a tokenizer that name something built in, and so are no paths."""
BLOCK_OPTIONS = "model.block_options"
MAPPINGS = (
    BLOCK_OPTIONS,
    *("codec.options", "codec.description", "optimizer.options", "optimizer.description"),
    *("averaging.outer_options", "averaging.outer_description", "train.loss_options", "optimizer.schedule_options"),
)
"""The shared settings whose value is a mapping, and not a section."""
COMMIT = re.compile(r"[0-9a-f]{40}")


def flat(nested: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (key, value) of each setting in nested sections."""
    for name, value in nested.items():
        if isinstance(value, Mapping) and f"{prefix}{name}" not in MAPPINGS:
            yield from flat(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value


def shared_settings(config_text: str) -> dict[str, Any]:
    """Return what a participant needs to know of a run's config, which is YAML.

    To keep tickets short, it leaves out what `shared_meaning` fills in again.
    """
    return _shared(yaml.safe_load(config_text))


def shared_settings_of(config: RunConfig) -> dict[str, Any]:
    """Return the `shared_settings` of a config that is at hand."""
    return _shared(json.loads(json.dumps(as_dict(config))))


def shared_meaning(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return a ticket's settings with the omitted ones filled in, so that none depends on this release's defaults."""
    return completed(settings, lambda key: key not in (*SOURCE, ADAPTER) and may_share(key, omitted()[key]))


def _shared(values: dict[str, Any]) -> dict[str, Any]:
    settings = dict(flat(as_hashed(values)))
    # Defaults are left out, except for the model's settings and the codec's name.
    shared = {
        key: value
        for key, value in settings.items()
        if may_share(key, value) and (key.startswith(("model.", "codec.name")) or value != omitted().get(key))
    }
    sources = {"data.source": STANDARD_LIBRARY, "data.mix": [], "data.validation": "", "data.chat_template": ""}
    sources |= {"data.ordinary": [], "data.replay": ""}
    if not all(may_share(key, settings.get(key, default)) for key, default in sources.items()):  # some are local files
        shared["data.source"] = NO_CORPUS
    if not (shared.get("model.pretrained") and shared.get("model.revision")):  # only a model of the Hub has both
        shared = {key: value for key, value in shared.items() if key not in SOURCE}
    return shared


def may_share(key: str, value: Any) -> bool:
    """Whether a ticket may have this setting: what the run decides, and places that are not on a single machine."""
    if key in MAPPINGS or "." not in key:  # a string here would name a file, and a whole section may hide a path
        return key in MAPPINGS and isinstance(value, dict)
    if key == "mesh.idle_limit_s":  # each lab may choose another
        return True
    if key == ADAPTER:
        return is_hub_name(str(value))
    if key in SOURCE:
        return value == "" or bool((HUB_NAME if key == "model.pretrained" else COMMIT).fullmatch(str(value)))
    if key == "serve.draft_model":
        return value == "auto" or ("/" in str(value) and is_hub_name(str(value)))
    if key == "data.mix":
        return isinstance(value, list) and all(
            isinstance(entry, dict) and may_share("data.source", entry.get("source")) for entry in value
        )
    if key == "data.ordinary":
        return isinstance(value, list) and all(may_share("data.source", entry) for entry in value)
    if key == "data.chat_template":
        return (
            value == "" or _is_remote(str(value)) or (is_hub_name(str(value)) and not value.endswith(TEMPLATE_ENDINGS))
        )
    if key in ("data.source", "data.validation", "data.replay", "data.tokenizer", "mesh.rendezvous"):
        return value in NAMED or _is_remote(str(value)) or (key == "data.tokenizer" and is_hub_name(str(value)))
    return is_decided(key) or (key.startswith("data.") and key not in LOCAL)


def with_own_source(settings: Mapping[str, Any], own: Mapping[str, Any], tokenizer_hash: str) -> dict[str, Any]:
    """Return a ticket's settings with the place where this machine gets the pretrained model and the data.

    The user may name a local `copy` of the pretrained model, which the ticket's hash identifies. The ticket's own
    source of the model is then dropped, and the tokenizer is read from the copy unless the run has a separate one.

    Args:
        settings: of the ticket.
        own: those that the user has given.
        tokenizer_hash: of the run.

    Raises ConfigError.
    """
    merged = dict(settings)
    named = str(settings.get("model.pretrained", ""))
    if own.keys() & {"data.source", "data.mix"}:  # either one replaces both
        merged = {key: value for key, value in merged.items() if key not in ("data.source", "data.mix")}
    copy = own.get("model.pretrained")
    if not (settings.get("model.pretrained_hash") and settings.get("model.max_positions")):
        if named:
            raise ConfigError("This ticket names a model without its hash. No honest one does: do not use it.")
        if copy:
            raise ConfigError("This run has not started from a pretrained model. Leave model.pretrained out.")
        return merged
    if copy and not is_model_source(str(copy)):
        raise ConfigError(f"model.pretrained={copy} is neither a folder of this machine nor a name on the Hub.")
    if copy not in (None, named) or os.path.lexists(named):  # a folder would go before the Hub's model of this name
        merged = {key: value for key, value in merged.items() if key not in SOURCE}
    if copy and tokenizer_hash != "bytes" and merged.get("data.tokenizer", named) == named:
        merged["data.tokenizer"] = copy
    return merged


def _is_remote(url: str) -> bool:
    scheme, separator, _ = url.partition("://")
    return bool(separator) and scheme.isalnum() and scheme not in ("file", "local")


def check_free(keys: Iterable[str]) -> None:
    """Raise ConfigError if a joining user has given a setting that the run decides."""
    for key in keys:
        if is_decided(key):
            raise ConfigError(f"{key} is decided by the run. Leave it out.")
