"""The environment variables from which torch, DeepSpeed and NCCL learn about a shard's ranks and their network.

A shard inherits those of whatever has started Ray, such as mpirun, srun, torchrun or a cloud's training service. They
describe that program's processes and the network between its nodes. A participant's ranks are all on one node.
"""

from __future__ import annotations

import os
import sys

_OF_LAUNCHERS = (
    *("OMPI_COMM_WORLD_", "MV2_COMM_WORLD_", "PMI_", "PMIX_", "MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
    *("TORCHELASTIC_", "MASTER_ADDR", "MASTER_PORT", "GROUP_RANK", "GROUP_WORLD_SIZE", "ROLE_RANK", "ROLE_WORLD_SIZE"),
    *("CROSS_RANK", "CROSS_SIZE", "NODE_RANK"),
    *("AZUREML_EXPERIMENT_ID", "DLTS_JOB_ID", "SM_TRAINING_ENV"),  # with these, DeepSpeed asks for Open MPI's ranks
)
_OF_GROUPS = ("GLOO_DEVICE_TRANSPORT", "GLOO_ENABLE_RANK_AS_SEQUENCE_NUMBER", "TORCH_GLOO_LAZY_INIT", "NCCL_COMM_ID")
_OF_NETWORKS = ("NCCL_NET", "NCCL_OOB_NET_", "NCCL_SOCKET_FAMILY")
"""The three tables hold prefixes of the variables that `set_rank_variables` removes."""
NCCL_DEFAULTS = {
    # Without peer access, some drivers fail to share host memory through cuMem: github.com/NVIDIA/nccl/issues/1838.
    "NCCL_CUMEM_HOST_ENABLE": "0",
    # Otherwise each algorithm takes its memory at its first use, after the shard has measured what is free.
    "NCCL_RUNTIME_CONNECT": "0",
}


def set_rank_variables(rank: int, local_rank: int, world_size: int, *, spans_nodes: bool = False) -> None:
    """Describe this process as one of a participant's ranks, and remove what other launchers have said of it.

    Args:
        rank: among the participant's ranks.
        local_rank: the number of the GPU that DeepSpeed is to select.
        world_size: the number of the participant's ranks.
        spans_nodes: NCCL also connects to other nodes. It reads its settings once in a process, for all groups.
    """
    removed = _OF_LAUNCHERS + _OF_GROUPS + (() if spans_nodes else _OF_NETWORKS)
    for name in list(os.environ):
        if name.startswith(removed):
            del os.environ[name]
    os.environ["RANK"] = str(rank)
    os.environ["LOCAL_RANK"] = str(local_rank)
    # Without LOCAL_SIZE, ZeRO 3 on a CPU starts a process to count NUMA nodes each time that it reduces gradients.
    for name in ("WORLD_SIZE", "LOCAL_WORLD_SIZE", "LOCAL_SIZE"):
        os.environ[name] = str(world_size)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo" if sys.platform == "linux" else "lo0"
    if not spans_nodes:
        os.environ["NCCL_SOCKET_IFNAME"] = os.environ["GLOO_SOCKET_IFNAME"]
    for name, value in NCCL_DEFAULTS.items():
        os.environ.setdefault(name, value)
