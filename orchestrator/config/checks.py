"""Checks that the settings of a run can work together. Each mistake is a ConfigError that says what to change.

`loading.load` calls `check` on every config, after `validation.py` has checked the type and range of each single value.
The corpus has not been read yet, so a model without a vocabulary size is checked with the 256 ids of bytes.

Some rules depend on the kind of site (`config.site`). A site that `starts_all` launches all first participants itself,
whereas an invited site or a guest has tickets. A site that does not train (`trains` is false) only answers requests, so
the rules about training do not apply to it.
"""

from __future__ import annotations

import bisect
import dataclasses
import math
import re
from collections.abc import Callable
from operator import attrgetter

from actors.interface.direct_links import has_direct_links
from actors.interface.fault_schedule import parse
from actors.interface.listen_address import AUTO, NOWHERE
from actors.limits.config import hours_of
from actors.steps.consensus.decision import REFERENCE
from actors.steps.consensus.room import RunShape
from actors.transport.connections.address import check_reachable, split_address, split_optional_port
from actors.transport.connections.proxy_url import check_setting
from actors.transport.emulation.config import EmulateConfig
from actors.transport.wire.frame import MAX_PAYLOAD
from checkpoint.config import CheckpointConfig
from checkpoint.format.seal import KEY_NAME, MAX_TRUSTEES
from checkpoint.storage.user_folders import checked_name
from orchestrator.config.block_checks import check_block
from orchestrator.config.custom_codec import check_codec
from orchestrator.config.extension import CONFIG_EXTENSIONS
from orchestrator.config.local_checks import check_local, variants
from orchestrator.config.optimizer_checks import check_optimizers
from orchestrator.config.pretrained import check_lengths, check_pretrained
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.scenarios import churn
from orchestrator.data.config import NO_CORPUS, DataConfig
from sharding.codecs.formats import Direction, boundary_bytes_per_token
from sharding.codecs.preparation import used_codecs
from sharding.config import AVERAGING_BITS, DENSE, ModelConfig
from sharding.extensions import Hook
from sharding.plan.partition import is_within, partition, share
from sharding.plan.presets import check_model
from sharding.plan.steering import History
from sharding.train_config import LostStagePolicy

_LABEL = "[A-Za-z0-9](?:[A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?"
_LABEL_KEY = re.compile(rf"(?:[A-Za-z0-9.-]{{1,253}}/)?{_LABEL}")
_LABEL_SELECTOR = re.compile(rf"!?(?:{_LABEL}|in\({_LABEL}(?:, ?{_LABEL})*\))")
"""Ray's syntax for labels: keys such as `ray.io/zone`, and selectors such as `a`, `!a` or `in(a,b)`. Ray's own check
would cost every command the import of Ray."""
_RESOURCE_SETTINGS = {"CPU": "ray.cpus_per_shard", "GPU": "ray.gpus_per_shard"}
_KEY_CHECKS: Hook[Callable[[str], None]] = Hook("checkpoint", "format.keys", "check_public_key")
"""Checks a trustee's public key. Without its extension, a run with trustees is refused at its start."""


def check(config: RunConfig) -> None:
    """Raise ConfigError for a value or combination that cannot work."""
    model = config.model
    layout = config.layout
    train = config.train
    _check_names(config)
    try:
        check_model(dataclasses.replace(model, vocab_size=model.vocab_size or 256))
    except ValueError as error:
        raise ConfigError(str(error)) from None
    check_codec(config)
    check_pretrained(config)
    check_lengths(config)
    _check_mix(config.data)
    if config.data.chat_template and config.data.tokenizer in ("bytes", "bpe") and config.data.source != NO_CORPUS:
        raise ConfigError("data.chat_template needs the tokenizer of a model. Set model.pretrained or data.tokenizer.")
    _check_addresses(config)
    _check_nodes(config)
    if config.limits.hours:
        try:
            hours_of(config.limits.hours)
        except ValueError as error:
            raise ConfigError(f"limits.hours: {error}.") from None
    for text in config.faults:
        try:
            parse(text)
        except ValueError as error:
            raise ConfigError(f"faults: {error}") from None
    for text in config.churn:
        try:
            churn.parse(text)
        except ValueError as error:
            raise ConfigError(f"churn: {error}") from None
    if layout.stages > model.num_layers:
        raise ConfigError(
            f"layout.stages={layout.stages} is more than model.num_layers={model.num_layers}. "
            "Every stage needs a layer: use fewer stages or more layers."
        )
    if train.on_stage_lost == LostStagePolicy.SPARE and layout.spares < 1 and config.site.starts_all:
        raise ConfigError("train.on_stage_lost=spare needs layout.spares=1 or more.")
    # Without `checkpoint.url`, a site that starts the whole training gets a default store. A site that does not choose
    # the run's start, such as a guest, need not have a store of its own.
    has_store = config.checkpoint.url or (config.site.starts_all and config.site.trains)
    may_roll_back = has_store or config.checkpoint.resume or not config.site.chooses_start
    if train.on_stage_lost == LostStagePolicy.ROLLBACK and not may_roll_back:
        raise ConfigError("train.on_stage_lost=rollback needs checkpoints. Set checkpoint.url.")
    if train.tracks_best and not train.validate_every and config.site.trains:
        raise ConfigError("train.keep_best and train.patience compare validations. Set train.validate_every above 0.")
    holds_nothing_out = config.data.is_here and not (config.data.holdout or config.data.validation or train.teaches)
    if holds_nothing_out and config.codec_steps.compared:
        raise ConfigError(
            "data.holdout=0 leaves no samples on which the codec can be checked. Name some in data.validation, or set "
            "codec.name=dense."
        )
    if not REFERENCE.fullmatch(config.mesh.trusted_decision):
        raise ConfigError("mesh.trusted_decision is not `slot:digest`. Leave it out: `tessera join` sets it.")
    if config.averaging.bits not in AVERAGING_BITS:
        raise ConfigError(f"averaging.bits={config.averaging.bits} must be 32, 16, 8, 4 or 2.")
    _check_trustees(config.checkpoint)
    check_local(config)
    check_block(config)
    check_optimizers(config)
    _check_pairs(config)
    _check_recipe(config)
    _check_steering(config)
    for extension in CONFIG_EXTENSIONS.all():
        extension.check(config)
    _check_codec_overrides(config)
    _check_message_size(config)
    _check_run_size(config)
    with_model_share(config)


def _check_pairs(config: RunConfig) -> None:
    """Check the settings of objectives that compute sequences in pairs: DPO, and lessons that distil.

    A *lesson* teaches a model facts. To keep its other abilities, it can compare each *ordinary* row, one that is not
    of the lesson, with the base model's output for a copy of that row.
    """
    train = config.train
    bounds = config.train.scoring_steps
    if len(bounds) % 2 or bounds != sorted(bounds):
        raise ConfigError("train.scoring_steps is set by the launcher. Leave it out.")
    # A guest does not know whether the lesson has ordinary rows, so it assumes that there are some. A lesson with an
    # odd microbatch size never has any.
    may_distil = train.teaches and bool(config.model.lora_rank) and train.microbatch_size % 2 == 0
    if not ((train.has_pairs or may_distil) and config.site.trains):
        return
    if config.data.mix and train.has_pairs:
        raise ConfigError("train.objective=dpo takes one data.source, and no data.mix. Put the files into one folder.")
    together = "both answers of a pair" if train.has_pairs else "a row and the base model's copy of it"
    for local in variants(config.local).values():
        sequences = 2 * local.row_ranks  # a whole pair for each rank that the microbatch is split over
        if train.microbatch_size % sequences:
            raise ConfigError(
                f"With train.objective={train.objective}, {together} are computed on one device, so "
                f"train.microbatch_size={train.microbatch_size} must be a multiple of {sequences}."
            )


def _check_recipe(config: RunConfig) -> None:
    """Check that the options of the loss and of the computation suit the objective and the model."""
    model = config.model
    for key in ("model.mask_documents", "train.z_loss", "train.loss"):
        if attrgetter(key)(config) and config.train.objective != "next-token":
            raise ConfigError(f"{key} is for train.objective=next-token. Leave it out.")
    if not config.data.shuffle and config.train.objective != "next-token":
        raise ConfigError("data.shuffle=false is for train.objective=next-token. Leave it out.")
    if model.mask_documents and model.generic and not model.generic.can_pack:
        raise ConfigError(
            f"model.mask_documents needs layers that keep the texts of a row apart, and those of "
            f"{model.generic.class_name} do not. Leave it out."
        )
    if config.train.loss_options and not config.train.loss:
        raise ConfigError("train.loss_options is for a custom loss: name one with train.loss, or leave it out.")
    _check_routers(model)
    types = {local.compute_type(model.dtype, has_bf16=True) for local in variants(config.local).values()}
    if model.generic and not model.generic.takes_bf16 and "bf16" in types:
        raise ConfigError(
            f"transformers cannot compute {model.generic.class_name} in bf16. Leave model.dtype and local.dtype out."
        )
    if config.train.attention_logit_every and model.generic:
        raise ConfigError(
            "train.attention_logit_every needs the built-in decoder, and this model has transformers' modules. "
            "Leave it out."
        )


def _check_routers(model: ModelConfig) -> None:
    if model.train_routers and not model.balanced_layers:
        raise ConfigError("model.train_routers needs a mixture of experts of transformers. Leave it out.")
    if model.train_routers and model.lora_rank:
        raise ConfigError("model.train_routers needs a training of all weights: LoRA trains only its adapters.")
    if model.balance_strength and model.generic and not model.generic.can_balance:
        raise ConfigError(
            f"The routers of {model.generic.class_name} do not show which experts they choose, so Tessera cannot "
            "balance them. Set model.expert_balance=0."
        )
    if model.expert_balance and not model.train_routers:
        raise ConfigError(
            f"model.expert_balance={model.expert_balance} needs a mixture of experts whose routers are trained. "
            "Leave it out."
        )


def _check_steering(config: RunConfig) -> None:
    """Check the settings that alter a training under way: resumed changes, the decay, and rollbacks at spikes."""
    try:
        History.from_text(config.checkpoint.resumed_changes)
    except ValueError:
        raise ConfigError("checkpoint.resumed_changes is malformed. Leave it out: the launcher sets it.") from None
    if config.optimizer.decay_start is not None and config.optimizer.schedule != "wsd":
        raise ConfigError(f"optimizer.decay_start={config.optimizer.decay_start} needs optimizer.schedule=wsd.")
    if config.train.max_spike_rollbacks and config.train.objective != "next-token":
        raise ConfigError("train.max_spike_rollbacks is for train.objective=next-token. Leave it out.")


def _check_trustees(settings: CheckpointConfig) -> None:
    trustees = settings.trustees
    if len(trustees) > MAX_TRUSTEES or len(set(trustees)) < len(trustees):
        raise ConfigError(f"checkpoint.trustees must have at most {MAX_TRUSTEES} entries, and none twice.")
    for entry in trustees:
        if KEY_NAME.fullmatch(entry):
            continue
        try:
            for check_key in _KEY_CHECKS.all():
                check_key(entry)
        except ValueError as error:
            raise ConfigError(
                f"checkpoint.trustees: {entry[:24]!r} {error}. Write a list, [a, b], of names or of what `tessera "
                "trustee key` prints."
            ) from None
    if settings.threshold > len(trustees):
        raise ConfigError(f"checkpoint.threshold={settings.threshold} needs at least as many checkpoint.trustees.")


def _check_mix(data: DataConfig) -> None:
    if data.mix and data.source not in (DataConfig.source, NO_CORPUS):
        raise ConfigError(
            f"data.mix takes the place of data.source={data.source}. Make that an entry, or leave it out."
        )
    for number, entry in enumerate(data.mix):
        if entry.source in ("", NO_CORPUS):
            raise ConfigError(f"data.mix[{number}] names no source. Write it as {{source: texts, weight: 3}}.")


def with_model_share(config: RunConfig) -> RunConfig:
    """Check `layout.max_model_share`, the largest fraction of the model that one participant may hold.

    Return the config, with the limit raised to fit the largest stage if the user has not set it (`auto_share`). Before
    the tokenizer is known, assume bytes. Raises ConfigError if a stage exceeds the user's own limit.
    """
    model = config.model
    layout = config.layout
    sized = dataclasses.replace(model, vocab_size=model.vocab_size or 256)
    try:
        stages = partition(sized, layout.stages, layout.layers_per_stage)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    largest = max(share(sized, stage) for stage in stages)
    is_known = model.block_sizes or not model.block  # a custom block is measured later
    enough = math.ceil(largest * 100) / 100
    if layout.stages > 1 and is_known and not is_within(largest, layout.max_model_share):
        if layout.auto_share:
            return dataclasses.replace(
                config, layout=dataclasses.replace(layout, max_model_share=enough, auto_share=False)
            )
        # Print as many decimals as it takes to show that the share exceeds the limit.
        digits = next((n for n in range(6) if round(100 * largest, n) > round(100 * layout.max_model_share, 6)), 6)
        raise ConfigError(
            f"With layout.stages={layout.stages} one participant would hold {largest:.{digits}%} of the model, more "
            f"than layout.max_model_share={layout.max_model_share}. Use more stages, or set it to {enough:g}."
        )
    return dataclasses.replace(
        config, layout=dataclasses.replace(layout, auto_share=layout.auto_share and not is_known)
    )


def _check_codec_overrides(config: RunConfig) -> None:
    names = [f"boundary-{number}" for number in range(config.layout.stages - 1)]
    for number, override in enumerate(config.codec.overrides):
        if override.who not in names:
            known = (
                f"Use one from {names[0]} to {names[-1]}." if names else "A single stage has none: remove the entry."
            )
            raise ConfigError(f"codec.overrides[{number}].who={override.who} is no boundary of this run. {known}")


def _check_message_size(config: RunConfig) -> None:
    """Check that the activation of one microbatch, B x T x D, fits into a message. Direct links have no limit."""
    if has_direct_links(config):
        return
    model = config.model
    train = config.train
    boundaries = used_codecs(config.codec, model, train, config.layout.stages)
    sizes = [boundary_bytes_per_token(codec, model, direction) for codec in boundaries for direction in Direction]
    activation = train.microbatch_size * train.seq_len * max(sizes, default=0)
    if activation > MAX_PAYLOAD:
        mib = math.ceil(10 * activation / 2**20) / 10  # rounded up, so that it never equals the limit
        rounding = ", or codec.name=quantized" if config.codec == DENSE and activation <= 3 * MAX_PAYLOAD else ""
        raise ConfigError(
            f"The activation of a microbatch has {mib:,.10g} MiB, more than the {MAX_PAYLOAD >> 20} MiB "
            f"that a message can have: train.microbatch_size={train.microbatch_size} x train.seq_len={train.seq_len} x "
            f"model.hidden_size={model.hidden_size}. Use smaller microbatches, and more of them{rounding}."
        )


def run_shape(config: RunConfig) -> RunShape:
    """Return the settings on which the size of a run's messages depends."""
    train = config.train
    validations = config.codec_steps.most_validations(train.validation_microbatches if train.validate_every else 0)
    interval = config.averaging.interval
    return RunShape(config.layout.stages, train.num_microbatches, validations, config.consensus.liars, interval)


def _check_run_size(config: RunConfig) -> None:
    """Check that a step's plan and its decision fit into a message. If not, name the setting to lower."""
    layout = config.layout
    train = config.train
    validations = run_shape(config).validation_microbatches
    members = max(layout.founders, layout.stages * layout.max_replicas) + layout.stages * layout.spares

    def fits(microbatches: int, validations: int = validations, interval: int = 1) -> bool:
        return RunShape(layout.stages, microbatches, validations, config.consensus.liars, interval).can_begin(members)

    interval = config.averaging.interval
    if fits(train.num_microbatches, interval=interval):
        return
    # Each bisection counts the values from 1 up that still fit, which gives the largest such value.
    if fits(train.num_microbatches):
        most = bisect.bisect_left(
            range(1, interval), True, key=lambda length: not fits(train.num_microbatches, interval=length)
        )
        raise ConfigError(
            f"averaging.interval={interval} with train.num_microbatches={train.num_microbatches} is more microbatches "
            f"than a round can have. Use an interval of at most {most}, or a larger "
            "train.microbatch_size and fewer microbatches."
        )
    if not fits(1, 0):
        holders = ", layout.holders" if layout.holders else ""
        raise ConfigError(
            f"{members:,} participants are more than the decisions of a run can name. "
            f"Use fewer layout.stages, layout.replicas{holders} or layout.spares."
        )
    most = bisect.bisect_left(range(1, train.num_microbatches), True, key=lambda number: not fits(number))
    if not most:
        raise ConfigError(
            f"train.validation_microbatches={train.validation_microbatches} is more than the plan of a step can hold."
        )
    raise ConfigError(
        f"train.num_microbatches={train.num_microbatches} is more than the plan of a step can hold with "
        f"layout.stages={layout.stages}. Use at most {most}, with a larger train.microbatch_size."
    )


def _check_names(config: RunConfig) -> None:
    """Check the run's id and the participants' names, which become folders and names of Ray actors."""
    try:
        if config.run_id:
            checked_name(config.run_id, "run_id:")
        for name in config.mesh.participants:
            checked_name(name, "mesh.participants:", is_person=True)
    except ValueError as error:
        raise ConfigError(str(error)) from None


def _check_nodes(config: RunConfig) -> None:
    """Raise ConfigError for a choice of nodes that Ray cannot follow."""
    for name, amount in config.ray.resources.items():
        if name in _RESOURCE_SETTINGS:
            raise ConfigError(f"ray.resources is for custom resources. For {name}, set {_RESOURCE_SETTINGS[name]}.")
        if isinstance(amount, bool) or not isinstance(amount, int | float) or not 0.0001 <= amount < math.inf:
            raise ConfigError(f"ray.resources: {name} needs a number of at least 0.0001, not {amount!r}.")
    for key, selector in config.ray.label_selector.items():
        if not _LABEL_KEY.fullmatch(str(key)):
            raise ConfigError(f"ray.label_selector: {key!r} cannot be the name of a label.")
        if type(selector) not in (str, int) or not _LABEL_SELECTOR.fullmatch(str(selector)):
            raise ConfigError(
                f'ray.label_selector: {key} needs a text such as "a", "!a", "in(a,b)" or "!in(a,b)", not {selector!r}.'
            )


def _check_addresses(config: RunConfig) -> None:
    try:
        check_setting(config.mesh.proxy)
    except ValueError as error:
        raise ConfigError(f"mesh.proxy {error}.") from None
    for address in config.mesh.contacts:
        try:
            split_address(address)
        except ValueError as error:
            raise ConfigError(f"--address: {error}.") from None
    for key in ("listen", "advertise"):
        value = getattr(config.mesh, key)
        # A site with tickets may advertise no address. The site that starts the run has to be reachable.
        if value == AUTO or (key == "advertise" and value == NOWHERE and not config.site.starts_all):
            continue
        try:
            host, port = split_optional_port(value)
            if key == "advertise":
                check_reachable([host])
        except ValueError as error:
            raise ConfigError(f"mesh.{key}: {error}.") from None
        # One fixed port cannot serve all first participants. A site that `gathers` only waits for the run's founders.
        if port is not None and config.site.starts_all and not config.site.gathers:
            raise ConfigError(
                f"mesh.{key}={value} must have no port: without mesh.invitation_dir, participants choose their ports. "
                "`tessera host` listens at one fixed port."
            )


def check_not_emulated(config: RunConfig) -> None:
    """Raise ConfigError if the config slows down a run that is not a simulation, and does not allow it."""
    unchanged = EmulateConfig(allow=config.emulate.allow)
    changed = [key for key, value in vars(config.emulate).items() if value != getattr(unchanged, key)]
    if changed and not config.emulate.allow:
        raise ConfigError(
            f"emulate.{changed[0]} would slow down real training. Remove the section `emulate` from the config, or set "
            "emulate.allow=true."
        )
