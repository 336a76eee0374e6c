"""Derives settings from `model.pretrained`: its sizes, its tokenizer, and defaults that suit fine-tuning.

`loading.load` calls `with_pretrained`, and `checks.check` calls the checks below. The model's files *decide* its sizes,
and a user's *given* value that contradicts them is an error. A *generic* model is computed by the modules of
transformers, and any other by Tessera's built-in decoder.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from orchestrator.config.extension import CONFIG_EXTENSIONS
from orchestrator.config.fine_tuning import schedule_defaults, tuning_defaults
from orchestrator.config.given import Given
from orchestrator.config.local_checks import variants
from orchestrator.config.rotary import FROM_A_LENGTH
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.started_model import invited_model, resumed_model
from orchestrator.config.validation import typed
from sharding.architecture import ALL_LINEAR, parse_architecture
from sharding.codecs.formats import FEWEST_EVEN_BITS, MAX_PRETRAINED_RATIO, UNCALIBRATED_RATIO, codec_method
from sharding.config import ModelConfig
from sharding.pretrained.files import commit_of
from sharding.pretrained.formats import PUBLISHED
from sharding.pretrained.hub import PretrainedError
from sharding.pretrained.model_settings import pretrained_settings, splits_tokens_setting, sublayers_setting
from sharding.pretrained.transformers_version import check_transformers

OWN_DECODER = ("rope_", "norm_eps", "family", "head_dim", "sliding_window")
"""The prefixes of the model's settings that only the built-in decoder reads."""
CHANGEABLE = ("model.rope_", "model.norm_eps", "model.pad_token_id")
"""Settings of the model with which its weights still fit, such as YaRN for longer texts."""


def with_pretrained(config: RunConfig, given: Given) -> RunConfig:
    """Return the config of the settings `given`, with those of the pretrained model. Raises ConfigError.

    The model's sizes and hashes, called `decided` here, come from one of these places:

    - For a run that has begun, as in a ticket, the config has them already, and the model need not be reached.
    - An invited site has them in its invitation.
    - Otherwise they are read from the model's files. If those are gone, a resumed full fine-tuning uses its checkpoint.

    In the result, the user's settings win over `decided`, which wins over the defaults for fine-tuning. But a user may
    contradict `decided` only in the settings of `CHANGEABLE`.
    """
    model = config.model
    if model.pretrained_hash and model.max_positions:
        for extension in CONFIG_EXTENSIONS.all():
            config = extension.with_begun_model(config, given)
        return config
    if not (decided := invited_model(config) or _model_settings(config)):
        return config
    if model.preset != ModelConfig.preset:
        raise ConfigError(f"model.pretrained decides the sizes of the model. Leave model.preset={model.preset} out.")
    given = tuning_defaults(typed(decided | given), given) | given
    config = typed(given)
    model = config.model
    revision = decided.pop("model.revision", "")
    tokenizer = decided.pop("data.tokenizer", model.pretrained)
    if decided.get("model.published_format"):
        # Quantized weights need not stay as published: a full fine-tuning widens them, and a user may round again.
        decided.pop("model.frozen", None)
        given = ({"model.frozen": PUBLISHED} if model.lora_rank or not config.trains else {}) | given
    for key, value in decided.items():
        configured = getattr(model, key.removeprefix("model."))
        if key in given and configured != value and not key.startswith(CHANGEABLE):
            if (key, configured) != ("model.vocab_size", 0):  # 0 leaves the size open
                raise ConfigError(f"{key}={configured}, but the model {model.pretrained} has {value}. Leave it out.")
            given = given | {key: value}
    defaults = schedule_defaults(config, given) | {"codec.ratio": float(UNCALIBRATED_RATIO)}
    if described := decided.get("model.architecture"):
        defaults |= generic_defaults(described, config, given)
    elif model.rope_scaling in FROM_A_LENGTH:
        defaults["model.rope_original_positions"] = decided["model.max_positions"]
    # Use the model's own tokenizer, unless the user has named another one or the model's folder has none.
    if "data.tokenizer" not in given and config.trains and lacks_tokenizer(tokenizer):  # rows of ids need none
        given = {"data.tokenizer": "bytes", "data.num_ids": decided["model.vocab_size"]} | given
    elif tokenizer and ("data.tokenizer" not in given or config.data.tokenizer == model.pretrained):
        given = {"data.tokenizer_revision": revision} | given | {"data.tokenizer": tokenizer}
    # Later ones win.
    chosen = defaults | decided | given | {"model.revision": revision}
    # A run that only answers requests may ask for `model.frozen` to save memory, without having an adapter.
    if not config.trains and chosen.get("model.frozen", "model") != "model" and not model.lora_rank:
        chosen["model.lora_rank"] = 1  # only LoRA has frozen weights, and an untrained adapter adds exactly zero
    return typed(chosen)


def lacks_tokenizer(source: str) -> bool:
    """Whether this is a local folder with a model that was saved without its tokenizer."""
    folder = Path(source).expanduser()
    return (folder / "config.json").is_file() and not (folder / "tokenizer.json").exists()


def generic_defaults(described: str, config: RunConfig, given: Given) -> Given:
    """Return the defaults that depend on a model's layers. Raises ConfigError for settings that they would ignore."""
    model = config.model
    for name, usual in vars(ModelConfig()).items():
        if name.startswith(OWN_DECODER) and getattr(model, name) != usual:
            raise ConfigError(
                f"model.{name} is a setting of Tessera's built-in decoder. transformers computes this model as its "
                "config.json says: change it there, in a copy of the model's folder."
            )
    try:
        architecture = parse_architecture(described)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    defaults: Given = {}
    if not all(architecture.targets([target]) for target in ModelConfig().lora_targets):
        defaults["model.lora_targets"] = [ALL_LINEAR]
    if architecture.has_router and config.trains and not model.lora_rank:
        defaults["model.train_routers"] = True
        if model.train_routers or "model.train_routers" not in given:  # stored, so that a resume keeps it
            defaults["model.expert_balance"] = architecture.usual_balance(is_new=not model.is_pretrained)
    return defaults


def check_generic(model: ModelConfig) -> None:
    """Raise ConfigError unless this machine can compute a model that needs transformers."""
    if model.implementation != "auto" and not (model.is_pretrained or model.architecture):
        raise ConfigError("model.implementation needs model.pretrained. For a new model, set model.config.")
    try:
        if model.generic:
            check_transformers(model.transformers_version)
    except ValueError as error:
        raise ConfigError(str(error)) from None


def with_known_splits(config: RunConfig) -> RunConfig:
    """Fill in how a generic model can be split for tensor and context parallelism, if the run uses these.

    A stored config may lack that. Raises ConfigError.
    """
    model = config.model
    architecture = model.generic
    if architecture is None:
        return config
    splits = variants(config.local).values()
    try:
        if not model.sublayers and any(local.tensor_parallel > 1 for local in splits):
            model = replace(model, sublayers=sublayers_setting(architecture))
        if model.splits_tokens is None and any(local.context_parallel > 1 for local in splits):
            model = replace(model, splits_tokens=splits_tokens_setting(architecture))
    except ValueError as error:
        raise ConfigError(f"The model cannot be split over local ranks: {error}") from None
    return replace(config, model=model)


def _model_settings(config: RunConfig) -> Given:
    """Return the settings that the model's files decide. A resumed full fine-tuning does without them if need be."""
    model = config.model
    if not model.pretrained:
        return {}
    try:
        revision = commit_of(model.pretrained, model.revision)
        settings = pretrained_settings(model.pretrained, revision, model.implementation) | {"revision": revision}
    except PretrainedError as error:
        if saved := resumed_model(config):
            return saved
        raise ConfigError(f"model.pretrained: {error}") from None
    if model.block and "block" not in settings:
        raise ConfigError(
            f"The model {model.pretrained} has no weights for the block {model.block!r}: name an export of that block."
        )
    return {f"model.{name}": value for name, value in settings.items()}


def check_pretrained(config: RunConfig) -> None:
    """Raise ConfigError for a setting that does not fit the pretrained model, or that needs one."""
    model = config.model
    length = config.train.seq_len
    for name in ("lora_rank", "revision", "tie_embeddings"):
        if getattr(model, name) and not model.is_pretrained and not (name == "revision" and model.architecture):
            raise ConfigError(f"model.{name} needs model.pretrained: a name on the Hub, or a model's folder.")
    _check_frozen(model)
    if model.trained_tokens and not model.lora_rank:
        raise ConfigError("model.trained_tokens needs model.lora_rank: without LoRA, all rows are trained anyway.")
    if model.lora_dropout and not model.lora_rank:
        raise ConfigError(
            f"model.lora_dropout={config.model.lora_dropout} needs model.lora_rank: it acts only on adapters."
        )
    if 0 < model.sliding_window < length and not config.train.auto_seq_len:
        raise ConfigError(
            f"The model attends only to the last {model.sliding_window} tokens, and the built-in decoder has no "
            f"sliding window: set model.implementation=transformers, or train.seq_len={length} to at most "
            f"{model.sliding_window}."
        )
    if model.is_pretrained:
        _check_ratios(config)
    _check_bits(config)
    steps = config.codec.calibration_steps
    if steps and (steps != sorted(set(steps)) or not model.is_pretrained):
        raise ConfigError("codec.calibration_steps is set by the launcher. Leave it out.")


def check_lengths(config: RunConfig) -> None:
    """Raise ConfigError for rows that a model of transformers cannot compute, or cannot learn from."""
    model = config.model
    if (architecture := model.generic) is None:
        return
    length = config.train.seq_len if config.site.trains and not config.train.auto_seq_len else 0
    for key, tokens in {"train.seq_len": length, "model.max_positions": model.max_positions}.items():
        if 0 < (limit := architecture.position_limit) < tokens:
            longer = "" if model.is_pretrained else ", or give the model more positions in its config.json"
            raise ConfigError(
                f"{key}={tokens}, but the table of positions of {architecture.class_name} has room for {limit} tokens. "
                f"Set it to at most that{longer}."
            )
    # Beyond this length, an indexer chooses which tokens are attended to. It gets no gradient, so it never learns.
    dense = architecture.dense_tokens
    if dense is not None and dense < length and not model.is_pretrained:
        unreached = f"No gradient reaches {', '.join(architecture.unreached)} of {architecture.class_name}"
        if not dense:
            raise ConfigError(f"{unreached}, so a new model would compute with random weights there for ever.")
        raise ConfigError(
            f"{unreached}, so beyond {dense} tokens random weights would choose what a token sees. Lower "
            f"train.seq_len={length} to that, or raise the indexer's budget, such as index_topk, in its config.json."
        )


def _check_frozen(model: ModelConfig) -> None:
    if model.published_4bit and (model.frozen != "nf4" or not model.lora_rank):
        raise ConfigError(
            f"The model {model.pretrained} is published in 4 bits, so only adapters can be trained: set "
            "model.lora_rank=16 and model.frozen=nf4, or use the model that it was made from."
        )
    if model.frozen == PUBLISHED and not model.published_format:
        raise ConfigError(
            "model.frozen=published needs a model that is published in FP8, MXFP4 or compressed-tensors. Leave it out."
        )
    if model.frozen != "model" and not model.lora_rank:
        raise ConfigError(
            f"model.frozen={model.frozen} needs model.pretrained and model.lora_rank: without LoRA, nothing is frozen."
        )


def _check_bits(config: RunConfig) -> None:
    codec = config.codec
    if codec.even_bits and not config.model.is_pretrained:
        raise ConfigError(f"codec.bits={codec.bits} needs model.pretrained. For a new model, set codec.ratio.")
    if 0 < codec.bits < FEWEST_EVEN_BITS:
        raise ConfigError(
            f"codec.bits={codec.bits} is too few without a calibration: set it to at least {FEWEST_EVEN_BITS}, or "
            "leave it out and raise codec.ratio."
        )


def _check_ratios(config: RunConfig) -> None:
    for number in range(config.layout.stages - 1):
        codec = config.codec.at(number)
        if codec_method(codec.name).has_ratio and codec.ratio > MAX_PRETRAINED_RATIO:
            key = (
                "codec.ratio" if codec.ratio == config.codec.ratio else f"codec.overrides: boundary-{number} has ratio"
            )
            raise ConfigError(
                f"{key}={codec.ratio:g}, which is too much for pretrained weights: they need all their channels, and "
                f"with so few bits the model loses what it knows. Set it to at most {MAX_PRETRAINED_RATIO}, or use "
                "codec.name=quantized."
            )
