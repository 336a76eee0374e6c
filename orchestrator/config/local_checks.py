"""Checks the section `local`, which says how a participant uses its devices.

`local.overrides` can give some participants other values, so each check covers all *variants*: the common settings, and
the result of each override.
"""

from __future__ import annotations

import dataclasses
import multiprocessing
from collections.abc import Collection
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace

from orchestrator.config.run_config import ConfigError, RunConfig
from sharding.local_config import SPLITS, LocalConfig
from sharding.plan.splits import MODEL_CHECKS
from sharding.zero.deepspeed_config import check_conflicts, check_values


def variants(local: LocalConfig) -> dict[str, LocalConfig]:
    """Return the common settings and the result of each override, by the key under which the user wrote them."""
    by_key = {"local": local}
    for number, override in enumerate(local.overrides):
        changed = {name: value for name, value in vars(override).items() if name != "who" and value is not None}
        by_key[f"local.overrides[{number}]"] = dataclasses.replace(local, **changed)
    return by_key


def check_local(config: RunConfig) -> None:
    """Raise ConfigError for local devices that cannot compute the model, and for contradictions."""
    model = dataclasses.replace(config.model, vocab_size=config.model.vocab_size or 256)
    sequences = config.train.microbatch_size
    by_key = variants(config.local)
    most_ranks = max(local.tensor_parallel for local in by_key.values())
    _check_fp8(config, by_key)
    for key, local in by_key.items():
        if local.device == "mps" and local.world_size > 1:
            splits = " and ".join(f"{key}.{name}" for name in SPLITS if getattr(local, name) > 1)
            raise ConfigError(f"{key}.device=mps is one GPU: set {splits} to 1.")
        if sequences < local.row_ranks:
            names = [name for name in ("data_parallel", "expert_parallel") if getattr(local, name) > 1]
            splits = " x ".join(f"{key}.{name}={getattr(local, name)}" for name in names)
            raise ConfigError(
                f"train.microbatch_size={sequences} cannot be split over {splits} ranks, because each needs a "
                f"sequence: set train.microbatch_size={local.row_ranks}, or use fewer ranks."
            )
        for name, check_model in MODEL_CHECKS.items():
            try:
                check_model(model, getattr(local, name))
            except ValueError as error:
                raise ConfigError(f"{key}.{name}={getattr(local, name)}: {error}") from None
        if config.train.seq_len < local.context_parallel and not config.train.auto_seq_len:
            raise ConfigError(
                f"train.seq_len={config.train.seq_len} cannot be split over {key}.context_parallel="
                f"{local.context_parallel} ranks, because each needs a token: use at most {config.train.seq_len} ranks."
            )
        if len(local.tensor_shares) > most_ranks:
            raise ConfigError(
                f"{key}.tensor_shares has {len(local.tensor_shares)} numbers, but no participant has this many tensor "
                f"parallel ranks. Set {key}.tensor_parallel={len(local.tensor_shares)}."
            )
        if (model.block or model.generic) and local.sequence_parallel and local.tensor_parallel > 1:
            layers = f"model {model.generic.class_name}" if model.generic else f"block {model.block!r}"
            raise ConfigError(f"The {layers} needs whole sequences: leave {key}.sequence_parallel out.")
        if local.offload != "none" and local.zero_stage == 0:
            raise ConfigError(f"{key}.offload={local.offload} needs {key}.zero_stage=1 or more.")
        try:
            check_conflicts(local.deepspeed, f"{key}.deepspeed")
        except ValueError as error:
            raise ConfigError(str(error)) from None


def _check_fp8(config: RunConfig, by_key: dict[str, LocalConfig]) -> None:
    """Refuse FP8 on Apple's GPU, and where replicas with other dtypes could mistake its rounding for wrong work.

    In a spot check, one replica recomputes another's work, and allows only for its own rounding. FP8 moves a stage's
    gradient about as far as a checker in bf16 tolerates.
    """
    in_fp8 = [key for key, local in by_key.items() if local.dtype == "fp8"]
    if not in_fp8 or not config.trains:
        return
    for key in in_fp8:
        if by_key[key].device == "mps":
            raise ConfigError(f"Apple's GPU cannot multiply in FP8: set {key}.dtype=auto.")
    # Dtypes can differ if only some variants use FP8, or if other sites take part, whose dtypes are not known here.
    may_be_mixed = len(in_fp8) < len(by_key) or config.mesh.has_ticket or not config.site.starts_all
    if may_be_mixed and config.layout.stages > 1 and config.consensus.check_share and not config.consensus.allows_fp8:
        raise ConfigError(
            f"Replicas of another type could take the rounding of {in_fp8[0]}.dtype=fp8 for wrong work: set "
            f"{in_fp8[0]}.dtype=auto, or start the run with consensus.allows_fp8=true."
        )


def with_fp8_allowed(config: RunConfig, given: Collection[str]) -> RunConfig:
    """Turn `consensus.allows_fp8` on if a participant here uses FP8, since others may join with other dtypes."""
    if "consensus.allows_fp8" in given or config.mesh.has_ticket or not config.trains:
        return config
    if all(local.dtype != "fp8" for local in variants(config.local).values()):
        return config
    return replace(config, consensus=replace(config.consensus, allows_fp8=True))


def check_deepspeed(local: LocalConfig) -> None:
    """Let DeepSpeed check the settings that the user adds to its config. Raises ConfigError.

    It is imported in another process, because it would keep its memory, and only if there are such settings.
    """
    to_check = {f"{key}.deepspeed": variant for key, variant in variants(local).items() if variant.deepspeed}
    if not to_check:
        return
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as process:
        for key, variant in to_check.items():
            try:
                process.submit(check_values, variant, key).result()
            except ValueError as error:
                raise ConfigError(str(error)) from None
