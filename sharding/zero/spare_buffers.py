"""Frees what DeepSpeed's optimizers allocate for their own backward pass and step, which a shard does not use."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

GRADIENT_BUFFERS = (
    "param_buffer_of_bit16_for_cpu_offload_groups",
    "temp_grad_buffer_for_cpu_offload",
    "temp_grad_buffer_for_gpu_offload",
    "grad_partitions_flat_buffer",
    "grad_partitions_flat_buffers",
    "_DeepSpeedZeroOptimizer_Stage3__param_id_to_grad_partition",
)
PARTITIONS: dict[str, Callable[[Any, int], Any]] = {
    "single_partition_of_fp32_groups": lambda zero, rank: [
        group[rank] for group in zero.parallel_partitioned_bit16_groups
    ],
    "fp32_partitioned_groups_flat": lambda zero, rank: zero.fp16_partitioned_groups_flat,
}
"""Master weights of ZeRO 1 and 2, and of ZeRO 3 -> the same elements of the module's parameters."""


def free_spare_buffers(zero_optimizer: Any, data_rank: int, *, offloads: bool) -> None:
    """Free the buffers for gradients. Without offload, fp32 parameters become their own master weights.

    Args:
        zero_optimizer: what `deepspeed.initialize` has returned.
        data_rank: this process's data parallel rank.
        offloads: whether the master weights belong in another place than the parameters.
    """
    for name in GRADIENT_BUFFERS:
        if hasattr(zero_optimizer, name):
            setattr(zero_optimizer, name, None)
    for name, partitions in PARTITIONS.items():
        if hasattr(zero_optimizer, name):
            for master, partition in zip(
                getattr(zero_optimizer, name), partitions(zero_optimizer, data_rank), strict=True
            ):
                master.grad = None
                if not offloads and partition.dtype == master.dtype:
                    master.data = partition.data
    getattr(zero_optimizer, "offload_gradient_dict", {}).clear()
    if not offloads and hasattr(zero_optimizer, "_link_all_hp_params"):  # ZeRO 1 and 2 keep views of master weights
        zero_optimizer._link_all_hp_params()
