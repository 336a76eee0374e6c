"""The DeepSpeed config of a shard: what Tessera needs, and what the user adds with `local.deepspeed`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from sharding.devices import may_pin
from sharding.local_config import LocalConfig

BUCKET_SIZE = 250_000
"""DeepSpeed's `reduce_bucket_size`, in elements. It allocates a bucket, although it reduces no gradients here."""
PREFETCH_SIZE = 2_000_000
"""Elements that ZeRO 3 gathers ahead in one call, which copies them twice. DeepSpeed's default is 25 times as many."""
AUTO = "auto"
OWN_SETTINGS = {
    "train_batch_size": "train.microbatch_size",
    "train_micro_batch_size_per_gpu": "train.microbatch_size",
    "gradient_accumulation_steps": "train.num_microbatches",
    "managed_gradient_accumulation": "train.num_microbatches",
    "gradient_clipping": "optimizer.max_grad_norm",
    "optimizer": "optimizer.name",
    "zero_allow_untested_optimizer": "optimizer.name",
    "zero_force_ds_cpu_optimizer": "optimizer.name",
    "scheduler": "optimizer.schedule",
    "fp16": "local.dtype",
    "bf16": "local.dtype",
    "torch_autocast": "local.dtype",
    "data_types": "local.dtype",
    "activation_checkpointing": "local.activation_checkpointing",
    "compile": "local.compile",
    "tensor_parallel": "local.tensor_parallel",
    "pipeline": "layout.stages",
    "elasticity": "layout.replicas",
    "checkpoint": "checkpoint.url",
    "zero_optimization.stage": "local.zero_stage",
    "zero_optimization.offload_optimizer.device": "local.offload",
    "zero_optimization.offload_optimizer.nvme_path": "local.offload_dir",
    "zero_optimization.offload_param.device": "local.offload",
    "zero_optimization.offload_param.nvme_path": "local.offload_dir",
    "zero_optimization.zenflow": "local.offload",
    "zero_optimization.reflow": "local.offload",
}
"""Settings of DeepSpeed -> the setting of Tessera that decides the same."""


def check_conflicts(given: Mapping[str, Any], key: str) -> None:
    """Raise ValueError that names all settings of DeepSpeed that Tessera decides, unless they are `auto`.

    Args:
        given: what the user wants to add to DeepSpeed's config.
        key: the name of the setting that has it, `local.deepspeed`.
    """
    conflicts = [name for name in _paths(_without_auto(given)) if name in OWN_SETTINGS]
    if conflicts:
        named = "; ".join(f"{name}, which conflicts with {OWN_SETTINGS[name]}" for name in conflicts)
        advice = "Remove it there" if len(conflicts) == 1 else "Remove them there, or write auto"
        raise ValueError(f"{key} has {named}. {advice}.")


def _without_auto(given: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return the settings that have a value of their own. `auto` leaves a setting to Tessera."""
    settings = {}
    for name, value in given.items():
        if isinstance(value, Mapping) and value:
            # The details of a section such as fp16 follow its switch.
            is_auto = f"{prefix}{name}" in OWN_SETTINGS and AUTO in (value.get("enabled"), value.get("type"))
            if not is_auto and (section := _without_auto(value, f"{prefix}{name}.")):
                settings[name] = section
        elif value != AUTO:
            settings[name] = value
    return settings


def _paths(given: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield the names of all settings, sections included, such as `zero_optimization.stage`."""
    for name, value in given.items():
        yield f"{prefix}{name}"
        if isinstance(value, Mapping):
            yield from _paths(value, f"{prefix}{name}.")


def deepspeed_config(local: LocalConfig, dtype: str) -> dict[str, Any]:
    """Return the config that `deepspeed.initialize` takes.

    Args:
        local: the devices of the participant.
        dtype: the dtype that the shard computes with, fp32 or bf16.
    """
    zero: dict[str, Any] = {"stage": local.zero_stage_with(dtype), "reduce_bucket_size": BUCKET_SIZE}
    if local.zero_stage == 3:
        zero["stage3_param_persistence_threshold"] = 0
        zero["stage3_prefetch_bucket_size"] = PREFETCH_SIZE
        zero["leaf_module"] = {"classes": []}  # it names some mixtures of experts by default; see `gather_groups`
    if local.offload != "none":
        zero["offload_optimizer"] = {"device": "cpu", "pin_memory": False}  # see `host_copies`
        if local.zero_stage == 3:
            zero["offload_param"] = {"device": "cpu", "pin_memory": may_pin()}
    config = {
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": 1,
        "gradient_clipping": 0.0,  # `apply` gets the clip factor, which depends on the norm over all stages
        "zero_allow_untested_optimizer": True,
        "zero_force_ds_cpu_optimizer": False,
        "steps_per_print": 1 << 30,
        "wall_clock_breakdown": False,
        "zero_optimization": zero,
        "bf16": {"enabled": dtype == "bf16"},
        "data_types": {"grad_accum_dtype": "fp32"},
    }
    return _merged(config, _without_auto(local.deepspeed))


def _merged(ours: Mapping[str, Any], added: Mapping[str, Any]) -> dict[str, Any]:
    """Merge two configs section by section. Where both have a value, the added one wins."""
    both = {**ours, **added}
    for name in ours.keys() & added.keys():
        if isinstance(ours[name], Mapping) and isinstance(added[name], Mapping):
            both[name] = _merged(ours[name], added[name])
    return both


class _Watched(dict[str, Any]):
    """A config that records which settings DeepSpeed reads, since DeepSpeed silently ignores unknown ones."""

    def __init__(self, config: Mapping[str, Any]) -> None:
        super().__init__(config)
        self.known: set[str] = set()

    def get(self, key: str, default: Any = None) -> Any:
        self.known.add(key)
        return super().get(key, default)

    def __getitem__(self, key: str) -> Any:
        self.known.add(key)
        return super().__getitem__(key)

    def __contains__(self, key: object) -> bool:
        self.known.add(str(key))
        return super().__contains__(key)


def check_values(local: LocalConfig, key: str) -> None:
    """Let DeepSpeed read the config. It is imported for this, which takes seconds and much memory.

    Args:
        local: the devices of a participant.
        key: the name of the setting that has the user's part of the config, `local.deepspeed`.

    Raises ValueError for a wrong value, and for a setting that DeepSpeed does not know.
    """
    from deepspeed.runtime.config import DeepSpeedConfig
    from pydantic import ValidationError

    config = _Watched(deepspeed_config(local, "fp32"))
    try:
        DeepSpeedConfig(config)
    except ValidationError as error:
        problems = [
            f"{'.'.join(map(str, detail['loc']))}={detail['input']}: {detail['msg']}" for detail in error.errors()
        ]
        raise ValueError(f"{key}: DeepSpeed refuses {'; '.join(problems)}.") from None
    except Exception as error:  # DeepSpeed has no common exception; asserts are among them
        raise ValueError(f"{key}: DeepSpeed refuses it: {' '.join(str(error).split())}") from None
    unknown = [name for name in local.deepspeed if name not in config.known and name not in OWN_SETTINGS]
    if unknown:
        raise ValueError(f"{key}: DeepSpeed has no setting {', '.join(unknown)}.")
