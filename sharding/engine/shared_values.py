"""Values in main memory that the participant's other processes can read without asking the shard."""

from __future__ import annotations

import mmap
import os
import weakref

import numpy as np
import torch
from torch import Tensor

from sharding.anonymous_files import anonymous_file


class SharedValues:
    """A flat fp32 tensor that begins as zeros. Its `path` can be opened while this object exists."""

    def __init__(self, length: int) -> None:
        descriptor = anonymous_file("tessera-state")
        weakref.finalize(self, os.close, descriptor)
        # Four bytes a value. An empty file cannot be mapped.
        os.ftruncate(descriptor, 4 * max(1, length))
        self.path = f"/proc/{os.getpid()}/fd/{descriptor}"
        self.values = torch.from_numpy(np.frombuffer(mmap.mmap(descriptor, 0), np.float32)[:length])

    def offset_of(self, view: Tensor) -> int | None:
        """Return at which byte a tensor begins here; None if it is elsewhere."""
        offset = view.data_ptr() - self.values.data_ptr()
        return offset if 0 <= offset < self.values.nbytes and view.is_contiguous() else None
