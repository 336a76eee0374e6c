"""Tensors in files, for optimizer state that does not fit into host memory.

The files are mapped into memory: the operating system reads what the optimizer uses, and writes it back when memory is
short. DeepSpeed's own offload to disk needs a library that has to be compiled on each machine.
"""

from __future__ import annotations

import mmap
import os
import tempfile
from pathlib import Path
from typing import Any

import torch
from torch import Tensor


class DiskMemory:
    """Allocates tensors in files of a folder. The files have no name, so they vanish with the process.

    Args:
        folder: best on a fast local disk. It is created if it does not exist.
    """

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder
        self._areas: list[mmap.mmap] = []

    def zeros_like(self, tensor: Tensor) -> Tensor:
        """Return a tensor of zeros with this shape and type. Raises OSError if the disk has no room for it."""
        size = tensor.element_size() * tensor.numel()
        if size == 0:
            return torch.zeros(tensor.shape, dtype=tensor.dtype)
        with tempfile.TemporaryFile(dir=self._folder) as file:
            if hasattr(os, "posix_fallocate"):  # without room, writing to the mapped file would end the process
                os.posix_fallocate(file.fileno(), 0, size)
            else:
                file.truncate(size)
            area = mmap.mmap(file.fileno(), size)
        self._areas.append(area)
        return torch.frombuffer(area, dtype=tensor.dtype).view(tensor.shape)

    def copy(self, tensor: Tensor) -> Tensor:
        """Return a copy. Raises OSError if the disk has no room for it."""
        return self.zeros_like(tensor).copy_(tensor)

    def release(self) -> None:
        """Give the memory back to the system; the values stay in the files."""
        for area in self._areas:
            area.madvise(mmap.MADV_DONTNEED)


def keep_on_disk(zero_optimizer: Any, folder: Path) -> DiskMemory:
    """Let an optimizer that DeepSpeed has offloaded to the CPU keep master weights and state in files.

    Args:
        zero_optimizer: what `deepspeed.initialize` has returned for ZeRO 1, 2 or 3.
        folder: for the files.

    Returns their memory, to be released after each update. Raises OSError if the disk has no room.
    """
    memory = DiskMemory(folder)
    for attribute in ("single_partition_of_fp32_groups", "fp32_partitioned_groups_flat"):
        for master in getattr(zero_optimizer, attribute, ()):
            master.data = memory.copy(master.data)
    if hasattr(zero_optimizer, "_link_all_hp_params"):  # ZeRO 1 and 2 keep views of the master weights
        zero_optimizer._link_all_hp_params()
    zero_optimizer.optimizer.allocate = memory.zeros_like
    return memory
