"""Measures the memory that tensors hold, without the noise of the allocator."""

import gc

import torch


def live_tensor_bytes():
    """Return the bytes of all tensors of this process. A view counts with all that it keeps alive."""
    gc.collect()
    storages = (one.untyped_storage() for one in gc.get_objects() if type(one) is torch.Tensor and one.is_cpu)
    return sum({storage._cdata: storage.nbytes() for storage in storages}.values())
