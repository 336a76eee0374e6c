"""Chooses the dtypes and the compilation that a config leaves unset, from the devices that the run will get.

On GPUs, a run computes in bf16, sends bf16 between stages and compiles kernels. On CPUs, nothing changes.
`unset_choices.py` calls this before the launch, and it touches only the settings that `checkpoint.unset` lists.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from actors.interface.shard_needs import ShardNeeds, gpus_per_shard
from orchestrator.config.local_checks import variants
from orchestrator.config.run_config import RunConfig
from orchestrator.config.unset import COMPILE, COMPUTE_TYPE, STAGES, WIRE_TYPE
from orchestrator.run.cluster.shard_resources import choose_resources
from orchestrator.run.participants.launcher import own_devices
from orchestrator.run.participants.specs import participants_here
from orchestrator.run.preparation.survey import Survey

TYPES_WITHOUT_BF16 = ("K80", "P4", "P100", "T4", "V100")
"""Ray's names of NVIDIA's GPUs without tensor cores for bf16."""


def with_gpu_defaults(config: RunConfig, cluster: Survey) -> RunConfig:
    """Return the config with the unset types and kernels that suit the devices which its participants will get."""
    unset = config.checkpoint.unset
    participants = 1 if STAGES in unset else participants_here(config)  # the layout will follow the GPUs
    gpus = choose_resources(config, participants, cluster.machines, own_devices(config)).ray.gpus_per_shard
    config = _with_devices(config, unset, has_gpus=gpus > 0)
    all_on_gpus = all(gpus_per_shard(local, gpus) for local in variants(config.local).values())
    sends_bf16 = all_on_gpus and _all_have_bf16(config, cluster) and _all_take_bf16(config)
    if WIRE_TYPE in unset and sends_bf16:  # activations are computed in bf16, so sending them so loses nothing
        return replace(config, codec=replace(config.codec, dtype="bf16"))
    return config


def with_stored_choices(config: RunConfig, stored: Mapping[str, Any]) -> RunConfig:
    """Return the config with the unset types and kernels as a checkpoint's run has chosen them."""
    unset = config.checkpoint.unset
    types = [stored[COMPUTE_TYPE], *(override["dtype"] for override in stored["local.overrides"])]
    if COMPUTE_TYPE in unset and "auto" in types:
        config = _with_devices(config, [COMPUTE_TYPE], has_gpus=True)
    if COMPILE in unset:
        config = replace(config, local=replace(config.local, compile=stored[COMPILE]))
    if WIRE_TYPE in unset:  # unless the user now asks for fp32
        wire_type: Any = stored[WIRE_TYPE] if _all_take_bf16(config) else "model"
        config = replace(config, codec=replace(config.codec, dtype=wire_type))
    return config


def _all_take_bf16(config: RunConfig) -> bool:
    """Whether every participant would compute in bf16 on a device that has it."""
    devices = variants(config.local).values()
    return all(local.compute_type(config.model.dtype, has_bf16=True) == "bf16" for local in devices)


def _with_devices(config: RunConfig, unset: Collection[str], *, has_gpus: bool) -> RunConfig:
    """Return the config with `local.dtype` and `local.compile` set to `auto` where they are unset and GPUs are used.

    Only participants on GPUs get `local.dtype=auto`, since that also means bf16 on some CPUs.
    """

    def is_gpu(device: str) -> bool:
        return device in ("cuda", "mps") or (device == "auto" and has_gpus)

    local = config.local
    if not any(is_gpu(variant.device) for variant in variants(local).values()):
        return config
    if COMPILE in unset:
        local = replace(local, compile="auto")
    if COMPUTE_TYPE in unset:
        overrides = []
        for override in local.overrides:
            # An override that changes the kind of device must not inherit the common dtype.
            if override.device and not override.dtype and is_gpu(override.device) != is_gpu(local.device):
                overrides.append(replace(override, dtype="auto" if is_gpu(override.device) else "model"))
            else:
                overrides.append(override)
        local = replace(local, dtype="auto" if is_gpu(local.device) else "model", overrides=overrides)
    return replace(config, local=local)


def _all_have_bf16(config: RunConfig, cluster: Survey) -> bool:
    """Whether the GPUs that the run may take have bf16. Those that an autoscaler has yet to start are assumed to."""
    kind = config.ray.with_choice_of_nodes(ShardNeeds())
    seen = [cluster.memory.get(node.node_id) for node in cluster.machines if node.gpus and node.has_kind_of(kind)]
    if not seen:
        return config.ray.accelerator_type not in TYPES_WITHOUT_BF16
    return all(free is not None and free.gpus and free.has_bf16 for free in seen)


def gpu_lines(config: RunConfig) -> list[str]:
    """Return a line about what was chosen for GPUs, with the settings that undo it; none if nothing was."""
    unset = config.checkpoint.unset
    devices = variants(config.local).values()
    chosen = {}
    if COMPUTE_TYPE in unset and any(local.dtype == "auto" for local in devices):
        chosen["local.dtype=fp32"] = "bf16 where the GPU has it"
    if WIRE_TYPE in unset and config.codec.dtype == "bf16" and config.layout.stages > 1:
        chosen["codec.dtype=fp32"] = "bf16 between stages"
    if COMPILE in unset and config.local.compile == "auto":
        chosen["local.compile=false"] = "compiled kernels where they are faster"
    if not chosen:
        return []
    return [f"Defaults on GPUs: {', '.join(chosen.values())}. To turn them off, set {' '.join(chosen)}."]
