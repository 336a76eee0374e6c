"""Compares the settings of a run with those of the run that wrote the checkpoint from which it resumes.

A resume calls `changed_settings`. A difference with which the saved parameters would not fit is refused. Any other one
becomes a `SettingChanged` event, whose *meaning* tells the user how the training is affected. Throughout, `before` has
the checkpoint's settings and `now` the run's, by section.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace
from operator import attrgetter
from typing import Any

from actors.run_events.resuming import SettingChanged
from checkpoint.format.manifest import CHANGES, Manifest
from orchestrator.artifacts.migrations import format_1
from orchestrator.artifacts.migrations.tokenizers import was_read_otherwise
from orchestrator.artifacts.saved.saved_data import (
    has_other_tokens,
    has_same_training_samples,
    is_same_corpus,
    next_sample,
    samples_per_step,
    validation_of,
)
from orchestrator.artifacts.saved.saved_settings import Settings, saved_settings
from orchestrator.artifacts.saved.saved_tokenizer import advice
from orchestrator.config.loading import as_dict
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.output.shareable import shareable
from sharding.architecture import BALANCE_SWITCH, BALANCE_WEIGHTS, Architecture, parse_architecture
from sharding.block_layers import parse_block_layers
from sharding.codec_ends import parse_codec_ends
from sharding.codecs.formats import codec_method
from sharding.config import AveragingConfig, ModelConfig, OptimizerConfig
from sharding.plan.lr_schedule import learning_rate
from sharding.plan.presets import adapted_matrices
from sharding.plan.schedule_table import parse_schedule_table
from sharding.plan.steering import CHECKPOINT_INTERVAL, History, StepSettings
from sharding.train_config import TrainConfig

EQUAL = (
    ("model", "block"),
    ("model", "family"),
    ("model", "hidden_size"),
    ("model", "num_layers"),
    ("model", "num_heads"),
    ("model", "num_kv_heads"),
    ("model", "intermediate_size"),
    ("model", "head_dim"),
    ("model", "lora_rank"),
    ("model", "lora_targets"),
    ("model", "train_routers"),
    ("train", "seq_len"),
    ("model", "vocab_size"),
)
"""The settings that must not change. Otherwise the parameters would not fit, or the trained samples be unknown."""
SCHEDULE = "the learning rate follows the schedule of these settings from now on"
JUMP = 1.5
"""The factor by which the learning rate may rise at a resume before a new warm-up is advised."""
OTHER_VALUE = "the model computes with another value than it was trained with"
POSITIONS = "the model sees positions otherwise than it was trained with, so the loss may rise until it has adapted"
LONGER_ROWS = "the longer rows are made of the text that this epoch has not read yet"
OTHER_ROWS = " Other data allow any length, and the same plain text with the same split allows a greater one."
OTHER_LOSS = "the model is trained and validated with it from now on, so losses are not comparable"
NEW_STATE = "the optimizer begins without its averages"
MEANINGS = {
    ("model", "block_hash"): "the source of model.block has changed, and its parameters go on with the new one",
    ("codec", "source_hash"): "the source of the custom codec has changed, and the run goes on with the new one",
    ("codec", "options"): "the custom codec uses them from now on",
    (
        "optimizer",
        "source_hash",
    ): "the source of the optimizer has changed, and the run goes on with the new one",
    ("averaging", "outer_hash"): "the source of the outer optimizer has changed, and the run goes on with the new one",
    ("model", "transformers_version"): "the layers are computed by another version of transformers",
    ("model", "block_options"): OTHER_VALUE,
    ("model", "rope_theta"): OTHER_VALUE,
    ("model", "norm_eps"): OTHER_VALUE,
    ("model", "rope_scaling"): POSITIONS,
    ("model", "rope_factor"): POSITIONS,
    ("model", "rope_original_positions"): POSITIONS,
    ("model", "rope_low_freq_factor"): POSITIONS,
    ("model", "rope_high_freq_factor"): POSITIONS,
    ("model", "pretrained_hash"): "all weights come from the checkpoint, and none from the files of model.pretrained",
    ("model", "frozen"): "the adapters go on with frozen weights that are rounded otherwise, so the loss may change",
    ("model", "dropout"): "training losses are higher with dropout, and validation never has it",
    ("model", "dtype"): "the parameters are converted",
    ("model", "mask_documents"): "tokens see other contexts than before, so losses are not comparable",
    ("train", "z_loss"): "the gradient has this weight of the z-loss from now on",
    ("train", "loss"): OTHER_LOSS,
    ("train", "loss_options"): OTHER_LOSS,
    ("train", "loss_hash"): f"the source of train.loss has changed: {OTHER_LOSS}",
    ("model", "expert_balance"): "the experts are balanced with it from now on",
    ("model", "pad_token_id"): "only the embedding of this id gets no gradient from now on, and -1 stands for none",
    ("optimizer", "name"): NEW_STATE,
    ("optimizer", "description"): "",
    ("optimizer", "lr"): SCHEDULE,
    ("optimizer", "schedule"): SCHEDULE,
    ("optimizer", "schedule_options"): SCHEDULE,
    ("optimizer", "schedule_table"): "",
    ("optimizer", "tables"): "",
    ("optimizer", "warmup_steps"): SCHEDULE,
    ("optimizer", "min_lr_ratio"): SCHEDULE,
    ("optimizer", "decay_start"): SCHEDULE,
    ("optimizer", "schedule_start"): SCHEDULE,
    ("train", "seed"): "the samples come in another order, so some are repeated in this epoch and others left out",
}
"""Setting -> what it means to resume with another value. A change with an empty text is not reported."""
BOUNDARIES = {
    ("layout", "stages"),
    ("layout", "layers_per_stage"),
    ("codec", "name"),
    ("codec", "ratio"),
    ("codec", "overrides"),
}
"""The settings that say where and how `transform` changes activations."""
_WIRE = ("name", "forward", "backward", "block_size", "ratio", "dtype", "overrides", "bits", "rotate", "predicted_ids")
"""The settings of `codec` that say what arrives at the next stage."""
_OTHER_VALIDATION = "the training goes on with its next sample, but validation losses are not comparable"
_SETTINGS_OF_THEIR_OWN = ("pad_token_id", "vocab_size", BALANCE_SWITCH, *BALANCE_WEIGHTS)
"""These values of a config.json act through a setting of the run, whose change is reported in their place."""
OPTIMIZER_MEANING = "the optimizer uses it from now on"


def changed_settings(manifest: Manifest, config: RunConfig) -> Iterator[SettingChanged]:
    """Yield each setting that differs from the checkpoint's run, with what that means.

    Raises ConfigError for a setting that must be the same.

    It has three phases. First come the refusals: the `_check_...` functions, and the settings of `EQUAL`, of which
    `train.seq_len` may change with other data, or grow. Then it reports the changed settings, and the edits of code or
    of a config.json that no setting shows. Last it reports changed data.
    """
    # `shareable` keeps only the last name of each path, so a folder that has moved is no change.
    before = shareable(saved_settings(manifest))
    now = shareable(as_dict(config))
    _check_frozen_weights(manifest, before.get("model", {}), config.model)
    _check_architecture(manifest, before.get("model", {}), config.model)
    _check_tokenizer(manifest, before, config)
    _check_codec_ends(manifest, before, config.model)
    for section, key in EQUAL:
        old = before.get(section, {}).get(key)
        new = now[section][key]
        if key == "seq_len" and has_other_tokens(manifest, config):  # other data allow any length
            continue
        if key == "seq_len" and config.train.row_lengths[-2:] == (old, new) and new > old:
            yield SettingChanged("train.seq_len", str(old), str(new), LONGER_ROWS)
            continue
        if old is not None and old != new and not _means_the_same(config.model, key, old):
            sentence = unchangeable(f"{section}.{key}", old, new, manifest.id.folder)
            raise ConfigError(sentence + (OTHER_ROWS if key == "seq_len" else ""))
    if before.get("model", {}).get("block_sizes", config.model.block_sizes) != config.model.block_sizes:
        raise ConfigError(
            f"checkpoint.resume: the block {config.model.block!r} has other parameters than in checkpoint "
            f"{manifest.id.folder}, which has model.block_options={before['model']['block_options']}."
        )
    format_1.check_trained_tokenizer(manifest, config, before.get("data", {}))
    for section in ("model", "optimizer", "train", "layout", "codec", "averaging"):
        for key, old in before.get(section, {}).items():
            new = now[section].get(key, old)
            if new != old and (meaning := _meaning(section, key, before, now)):
                meaning += _rates(manifest, before, config) if meaning == SCHEDULE else ""
                yield SettingChanged(f"{section}.{key}", str(old), str(new), meaning)
    yield from _edited_config(before.get("model", {}), config.model)
    yield from _edited_block(before.get("model", {}), config.model)
    yield from _lost_states(before, now)
    yield from _edited_schedule(manifest, before, config)
    if not has_same_training_samples(manifest, config):
        data = before.get("data", {})
        if has_other_tokens(manifest, config):  # the training data have changed, so do not name the validation
            data = data | {"validation": now["data"]["validation"]}
        yield _changed_corpus(data, now["data"], next_sample(manifest, config))
    elif not is_same_corpus(manifest, config):
        old = before["data"]["validation"]
        new = now["data"]["validation"]
        meaning = _OTHER_VALIDATION if old != new else f"its content has changed; {_OTHER_VALIDATION}"
        yield SettingChanged("data.validation", old, new, meaning)


def unchangeable(key: str, old: object, new: object, folder: str) -> str:
    """Return the refusal of a setting that has another value than in the checkpoint with this folder."""
    return (
        f"checkpoint.resume: {key}={new}, but checkpoint {folder} was written with {key}={old}. Set it to {old}, or "
        "start a new run without checkpoint.resume."
    )


def _state_of(description: Any) -> list[Any]:
    """Return what a custom optimizer's description says of the entries and the size of its state."""
    return [description.get(key) for key in ("state_layout", "hidden_state", "other_state")]


def _lost_states(before: Settings, now: Settings) -> Iterator[SettingChanged]:
    """Yield the changes after which the state of an outer or a custom optimizer no longer fits."""
    for section, name, options, description in (
        ("optimizer", "name", "options", "description"),
        ("averaging", "outer_optimizer", "outer_options", "outer_description"),
    ):
        old = {"outer_optimizer": AveragingConfig.outer_optimizer} | before.get(section, {})
        new = now[section]
        if old.get(name) != new[name]:
            if (section, name) not in MEANINGS:
                yield SettingChanged(f"{section}.{name}", str(old[name]), new[name], NEW_STATE)
        elif _state_of(old.get(description, {})) != _state_of(new[description]):
            meaning = "where its state now has other entries or sizes, the optimizer begins without it"
            yield SettingChanged(f"{section}.{options}", str(old.get(options)), str(new[options]), meaning)


def _edited_schedule(manifest: Manifest, before: Settings, config: RunConfig) -> Iterator[SettingChanged]:
    """Yield a change if a custom schedule gives other values for the same arguments."""
    texts = before.get("optimizer", {}).get("schedule_table"), config.optimizer.schedule_table
    if not all(texts):
        return
    old, new = map(parse_schedule_table, texts)
    is_alike = all(math.isclose(old.factor(step), new.factor(step), rel_tol=1e-3) for step in (*old.steps, *new.steps))
    if old.made_for == new.made_for and not is_alike:
        name = config.optimizer.schedule
        meaning = f"its values have changed; {SCHEDULE}{_rates(manifest, before, config)}"
        yield SettingChanged("optimizer.schedule", name, name, meaning)


def _rates(manifest: Manifest, before: Settings, config: RunConfig) -> str:
    """Return the end of a sentence with the last learning rate before the checkpoint and the first one after it."""
    try:
        steered = History.from_text(str(manifest.data_position.get(CHANGES, ""))).values
        steered.pop(CHECKPOINT_INTERVAL, None)  # it is in none of the sections below
        stored = {key: value for key, value in before["optimizer"].items() if hasattr(config.optimizer, key)}
        train = replace(config.train, steps=before["train"]["steps"])
        old = StepSettings(OptimizerConfig(**stored), train, config.averaging)
        new = StepSettings(config.optimizer, config.train, config.averaging)
        # What `tessera set` has changed stays in force, unless the config has been edited there.
        kept = {key: value for key, value in steered.items() if attrgetter(key)(old) == attrgetter(key)(new)}
        old = old.with_values(steered)
        new = new.with_values(kept)
        updates = config.codec_steps.updates_before(manifest.id.commit)
        was = learning_rate(old.optimizer, max(0, updates - 1), old.train.steps)
        will_be = learning_rate(new.optimizer, updates, new.train.steps)
    except ValueError, LookupError, TypeError:  # the checkpoint's config is damaged
        return ""
    if will_be <= JUMP * was or new.optimizer.schedule_start == updates:
        return f", and goes from {was:.3g} to {will_be:.3g}"
    return f", and jumps from {was:.3g} to {will_be:.3g}; optimizer.schedule_start={updates} would warm it up again"


def _means_the_same(model: ModelConfig, key: str, old: Any) -> bool:
    """Whether another value of a setting gives the same parameters."""
    if key == "lora_targets":
        return adapted_matrices(replace(model, lora_targets=old)) == adapted_matrices(model)
    return key == "head_dim" and replace(model, head_dim=old).head_size == model.head_size


def _check_architecture(manifest: Manifest, before: dict[str, Any], model: ModelConfig) -> None:
    """Raise ConfigError if the model has other layers than the checkpoint.

    The built-in decoder and transformers name their parameters differently, and so may two versions of transformers.
    """
    old = parse_architecture(text) if (text := before.get("architecture")) else None
    if old and model.train_routers:  # a change of that setting has its own message
        old = old.with_trained_routers
    new = model.generic
    if (old and _tensors(old)) != (new and _tensors(new)):
        what = (
            f"{old.model_type} in transformers {before.get('transformers_version')}" if old else "the built-in decoder"
        )
        remedy = f"Use the same model, with model.implementation={before.get('implementation', 'auto')}"
        if model.config:
            remedy = "Leave model.config out, or start a new run without checkpoint.resume"
        raise ConfigError(
            f"checkpoint.resume: checkpoint {manifest.id.folder} has other layers, those of {what}. {remedy}."
        )


def _tensors(architecture: Architecture) -> object:
    """Return what decides the parameters, but for the vocabulary, which has its own message."""
    ends = (*architecture.first[1:], *architecture.last)
    shapes = {tensor.alias: tensor.shape for tensor in ends if not tensor.alias.startswith("head.")}
    return architecture.model_type, architecture.kinds, architecture.layers, shapes


def _edited_config(before: dict[str, Any], model: ModelConfig) -> Iterator[SettingChanged]:
    """Yield the values of the model's config.json that have changed, although the layers have the same tensors."""
    if not (model.generic and before.get("architecture")):
        return
    old = parse_architecture(before["architecture"]).config
    new = model.generic.config
    keys = old.keys() | new.keys()
    if model.is_new_architecture and before["transformers_version"] != model.transformers_version:
        keys = old.keys() & new.keys()  # each version fills in its own keys
    place = "model.config" if model.is_new_architecture else "config.json"
    for key in sorted(keys.difference(_SETTINGS_OF_THEIR_OWN)):
        if old.get(key) != new.get(key):
            yield SettingChanged(f"{key} in {place}", str(old.get(key)), str(new.get(key)), OTHER_VALUE)


def _edited_block(before: dict[str, Any], model: ModelConfig) -> Iterator[SettingChanged]:
    """Yield a change of what the block uses of other files than its own, which its source's hash does not show."""
    if model.custom and before.get("block_layers") and before.get("block_hash") == model.block_hash:
        old = parse_block_layers(before["block_layers"]).code_hash
        if old and old != model.custom.code_hash:
            yield SettingChanged("model.block_hash", old, model.custom.code_hash, MEANINGS["model", "block_hash"])


def _check_codec_ends(manifest: Manifest, before: Settings, model: ModelConfig) -> None:
    """Raise ConfigError if a custom codec's sender and receiver differ from those in the checkpoint.

    They are layers of the model, with parameters for the boundaries that it had.
    """
    text = before.get("model", {}).get("codec_ends")
    old = parse_codec_ends(text) if text else None
    new = model.ends
    if old is None and new is not None:
        raise ConfigError(
            f"checkpoint.resume: the codec {new.codec!r} has a sender or a receiver, for which checkpoint "
            f"{manifest.id.folder} has no parameters. Use another codec, or start a new run without checkpoint.resume."
        )
    if old is not None and (new is None or old != replace(new, source_hash=old.source_hash, options=old.options)):
        raise ConfigError(
            f"checkpoint.resume: checkpoint {manifest.id.folder} has parameters of the codec {old.codec!r} with "
            f"codec.options={old.options}, after the layers {list(old.layers)}. Use that codec with the same stages."
        )


def _check_frozen_weights(manifest: Manifest, before: dict[str, Any], model: ModelConfig) -> None:
    """Raise ConfigError if adapters would get other frozen weights than they were trained with."""
    old, source, revision = (before.get(key) for key in ("pretrained_hash", "pretrained", "revision"))
    if not (before.get("lora_rank") and model.lora_rank and old) or model.pretrained_hash in ("", old):
        return
    remedy = "Set model.pretrained to the model that it has started from" + (f" ({source})" if source else "")
    if source and revision:
        remedy = f"Set model.pretrained={source} model.revision={revision}"
    raise ConfigError(
        f"checkpoint.resume: model.pretrained={model.pretrained} has other weights than those for which the adapters "
        f"of checkpoint {manifest.id.folder} were trained. {remedy}, or start a new run without checkpoint.resume."
    )


def _meaning(section: str, key: str, before: Settings, now: Settings) -> str:
    """Return what a changed setting means for the training; empty if it means nothing."""
    if section == "train" and key in ("num_microbatches", "microbatch_size", "validation_microbatches", "seed"):
        return _about_samples(key, before["train"], now["train"])
    if (section, key) == ("model", "separator_id"):
        return _about_separator(before["model"], now["model"])
    if section == "averaging" and key not in ("outer_hash", "outer_optimizer", "outer_description"):
        return _about_averaging(key, now["averaging"])
    if (section, key) == ("model", "lora_alpha") and now["model"]["lora_rank"]:
        return f"what the adapters have learnt is multiplied by {now['model'][key] / before['model'][key]:.3g} at once"
    if (section, key) == ("optimizer", "ema") and not now[section][key]:
        return "the training goes on with its own weights, which validation and exports get from now on"
    if (section, key) == ("optimizer", "ema") and not before[section][key]:
        return "validation and exports get a moving average from now on, which begins with the checkpoint's weights"
    if (section, key) == ("train", "steps"):
        return SCHEDULE if now["optimizer"]["schedule"] != "constant" else ""
    if (section, key) in BOUNDARIES and (now["model"].get("pretrained") or now["model"].get("pretrained_hash")):
        return "with `transform` above 4x, new boundaries are calibrated first" if _transforms(now) else ""
    if (section, key) in BOUNDARIES and (_transforms(before) or _transforms(now)):
        return "with `transform` above 6x, a model depends on its boundaries, so the loss may rise until it has adapted"
    if section == "codec" and key in _WIRE and (key == "name" or before["codec"].get("name") == now["codec"]["name"]):
        return "what passes between the stages is compressed otherwise from now on, so the loss may change"
    # Without a hash, the old or the new part is built in, so its source has not been edited.
    if key in ("source_hash", "outer_hash", "loss_hash") and not (before[section][key] and now[section][key]):
        return ""
    if key == "description":  # it follows from the other settings
        return ""
    return MEANINGS.get((section, key), OPTIMIZER_MEANING if section == "optimizer" else "")


def _about_separator(before: dict[str, Any], now: dict[str, Any]) -> str:
    if before["mask_documents"] != now["mask_documents"]:  # that is reported, and may have changed the id
        return ""
    masks = ", and its masks divide documents there, so losses are not comparable" if now["mask_documents"] else ""
    token = "this token" if now["separator_id"] >= 0 else "the tokenizer's end-of-text token"
    return f"the model ends a text at {token} from now on{masks}"


def _about_averaging(key: str, now: dict[str, Any]) -> str:
    if key != "interval":
        return "the replicas' averages use it from now on"
    if now["interval"] == 1:
        return "the replicas average after every step from now on, without an outer optimizer"
    return "replicas take up to this many local steps between two averages, so the model learns otherwise than before"


def _about_samples(key: str, before: dict[str, Any], now: dict[str, Any]) -> str:
    """Return what a changed setting of `train` means for the samples of a step and of a validation."""
    old = samples_per_step(before)
    new = samples_per_step(now)
    step = f"a step trains on {new} samples, not {old}" if new != old else f"a step still trains on {new} samples"
    validation = _about_validation(validation_of(before), validation_of(now)) if now["validate_every"] else ""
    if key == "num_microbatches":
        return step
    if key == "validation_microbatches":
        return validation if before.get("microbatch_size") == now["microbatch_size"] else ""
    return "; ".join(filter(None, [MEANINGS["train", "seed"] if key == "seed" else step, validation]))


def _about_validation(old: TrainConfig, new: TrainConfig) -> str:
    count = new.validation_samples
    if old.validation_samples != count:
        return f"a validation has {count} samples, not {old.validation_samples}, so its losses are not comparable"
    if old.validation_seed != new.validation_seed:
        return "a validation has other samples, so its losses are not comparable"
    return f"a validation still has {count} samples"


def _transforms(settings: Settings) -> bool:
    """Return whether any boundary has a codec with a compression ratio, such as `transform`."""
    codec = settings.get("codec", {})
    names = (boundary.get("name") for boundary in (codec, *codec.get("overrides", ())))
    return any(codec_method(name).has_ratio for name in names if name)


def _changed_corpus(before: dict[str, Any], now: dict[str, Any], first: int) -> SettingChanged:
    """Return the event for changed data, which names the first setting that explains the change."""
    sample = f"sample {first}" if first else "first sample"
    for key in ("mix", "source", "field", "holdout", "validation", "chat_template", "packing", "shuffle", "join_rows"):
        if key in before and before[key] != now[key]:
            meaning = f"the training goes on with {'' if first else 'the '}{sample} of this corpus"
            return SettingChanged(f"data.{key}", str(before[key]), str(now[key]), meaning)
    if before.get("tokenizer_hash") not in (None, "", now["tokenizer_hash"]):
        meaning = (
            f"an earlier release split some text otherwise than the model does; the training goes on with the {sample}"
        )
        return SettingChanged("data.tokenizer", str(now["tokenizer"]), str(now["tokenizer"]), meaning)
    meaning = (
        f"its content has changed, or the earlier run read it otherwise, so the training goes on with its {sample}"
    )
    return SettingChanged("data.source", str(now["source"]), str(now["source"]), meaning)


def _check_tokenizer(manifest: Manifest, before: Settings, config: RunConfig) -> None:
    """Raise ConfigError if token ids have another meaning than in the checkpoint's run."""
    data = before.get("data", {})
    old = data.get("tokenizer_hash")
    new = config.data.tokenizer_hash
    if not old or not new or old == new or was_read_otherwise(config, str(old)):
        return
    raise ConfigError(
        f"checkpoint.resume: data.tokenizer={config.data.tokenizer} with {config.data.named} is another "
        f"tokenizer than that of checkpoint {manifest.id.folder}, data.tokenizer={data.get('tokenizer')} with "
        f"data.source={data.get('source')}. Token ids would change their meaning: "
        f"{advice(config.checkpoint.resume, str(old))}."
    )
