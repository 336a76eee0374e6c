"""Hands a stage that was built in host memory to ZeRO 3, so that it never is on the GPU as a whole."""

from __future__ import annotations

from typing import Any

import torch.distributed as dist
from torch import nn


def partition_on_host(deepspeed: Any, stage: nn.Module, config: dict[str, Any], mpu: Any, device: str) -> None:
    """Partition the parameters one at a time. `deepspeed.initialize` would first move all of them to the device."""
    deepspeed.init_distributed(dist_backend=dist.get_backend(), dist_init_required=False)
    deepspeed.zero.Init(
        module=stage,
        data_parallel_group=None if mpu is None else mpu.get_data_parallel_group(),
        dtype=next(stage.parameters()).dtype,
        config_dict_or_path=config,
        mpu=mpu,
    )
    for module in stage.modules():
        for name, buffer in module.named_buffers(recurse=False):
            setattr(module, name, buffer.to(device))
