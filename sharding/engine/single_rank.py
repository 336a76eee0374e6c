"""The master weights of a shard that has nothing to partition or offload, and therefore starts without DeepSpeed.

Importing DeepSpeed takes about as long as importing torch, and a newcomer does no work meanwhile.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from sharding.local_config import LocalConfig


def needs_deepspeed(local: LocalConfig) -> bool:
    """Whether ZeRO has anything to do for a shard, or the user has settings for DeepSpeed."""
    return local.world_size > 1 or local.offload != "none" or local.zero_stage == 3 or bool(local.deepspeed)


class MasterWeights:
    """Takes the place of the optimizer that `deepspeed.initialize` returns, and prepares the stage as that does.

    An fp32 parameter is its own master weight. Any other one gets a copy, which replaces it in the optimizer.

    Args:
        stage: its parameters get the device and the dtype. Its buffers keep their dtypes.
        optimizer: over the trained parameters, without state.
        device: the device that computes.
        compute_type: fp32 or bf16.
    """

    def __init__(self, stage: nn.Module, optimizer: torch.optim.Optimizer, device: str, compute_type: str) -> None:
        stage.to(device)
        dtype = torch.bfloat16 if compute_type == "bf16" else torch.float32
        for parameter in stage.parameters():
            if parameter.is_floating_point():
                parameter.data = parameter.data.to(dtype).contiguous()
        self.optimizer = optimizer
        self.masters: dict[int, Tensor] = {}
        """The master weight of each trained parameter, by the parameter's id."""
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                self.masters[id(parameter)] = parameter if dtype is torch.float32 else parameter.detach().float()
            group["params"] = [self.masters[id(parameter)] for parameter in group["params"]]

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The optimizer's groups."""
        return self.optimizer.param_groups
