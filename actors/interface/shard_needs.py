"""What the shards of a participant need from their machine."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sharding.local_config import LocalConfig

MIN_CPUS = 0.001
"""Every shard needs at least this part of a CPU, so that no participant gets a machine which offers none."""
ACCELERATOR = "accelerator_type:"
"""Begins the name of the resource that Ray gives a node for its type of GPU."""


@dataclass(frozen=True)
class ShardNeeds:
    """What Ray reserves for the shards of one participant. All of them run on one machine."""

    shards: int = 1
    cpus: float = MIN_CPUS
    """The CPUs for each shard."""
    gpus: float = 0.0
    """The GPUs for each shard, at most 1. A shard with less than 1 shares its GPU."""
    memory: int = 0
    """The bytes of main memory for each shard. Only an open run's holders reserve any, since no GPU places them."""
    memory_share: float = 1.0
    """The share of the free memory that the shards may count on: of their GPUs, or else of the machine."""
    resources: tuple[tuple[str, float], ...] = ()
    """Ray's custom resources for each shard."""
    labels: tuple[tuple[str, str], ...] = ()
    """Ray's label selector for their machine."""

    def bundles(self) -> list[dict[str, float]]:
        """Return the resources of each shard, as Ray's placement groups take them."""
        shard = {"CPU": self.cpus, "GPU": self.gpus} if self.gpus else {"CPU": self.cpus}
        shard |= dict(self.resources)
        return [shard | {"memory": self.memory} if self.memory else shard] * self.shards

    def __str__(self) -> str:
        cpus = counted(self.shards * self.cpus, "CPU")
        if self.memory:
            cpus += f" with {self.shards * self.memory / 2**30:.1f} GiB of memory"
        wanted = [counted(self.shards * self.gpus, "GPU"), cpus] if self.gpus else [cpus]
        for name, amount in self.resources:
            is_type = name.startswith(ACCELERATOR)
            wanted.append(
                f"the GPU type {name.removeprefix(ACCELERATOR)}" if is_type else f"{self.shards * amount:g} {name}"
            )
        wanted += [f"the label {key}={selector}" for key, selector in self.labels]
        return " and ".join(wanted)


def gpus_per_shard(local: LocalConfig, common: float) -> float:
    """Return the part of a GPU for each shard of a participant, if the run gives a shard `common`.

    Several shards of one participant cannot share a GPU: NCCL refuses that.
    """
    if not local.wants_cards or (local.device == "auto" and not common):
        return 0.0
    return common if common and local.world_size == 1 else 1.0


def counted(number: float, what: str) -> str:
    """Return `1 GPU`, `2 GPUs` or `0.5 GPUs`."""
    return f"{number:g} {what}{'' if number == 1 else 's'}"
