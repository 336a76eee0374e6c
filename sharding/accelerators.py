"""The kinds of devices that a shard computes on: the CPU, NVIDIA's and AMD's GPUs, and Apple's GPU.

Other modules ask `accelerator(device)` what a device has and can do, and call neither `torch.cuda` nor `torch.mps`.
Methods without an index are about the device that the calling thread has selected.
"""

from __future__ import annotations

import resource
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import torch
from torch import Tensor

from sharding.devices import BF16_CAPABILITY, FP8_CAPABILITY, DeviceProperties, may_pin
from sharding.limits import available_memory, total_memory

AMD_WITH_BF16 = ("gfx908", "gfx90a", "gfx94", "gfx95", "gfx11", "gfx12")
"""These architectures have matrix instructions for bf16. torch says that all AMD GPUs support the type."""
AMD_WITH_FP8 = ("gfx94", "gfx95", "gfx12")
FLASH_HEAD_MULTIPLE = 8
FREE_MARGIN = 0.05
"""This share of a GPU stays free under a limit. Under WSL, calls can fail before all memory is used."""


class Accelerator:
    """The interface of all kinds, with the answers for a CPU."""

    has_float64 = True
    has_streams = False
    """Whether the host may go on while a copy is under way, and free its source."""
    updates_exactly = True
    """Whether an optimizer's update has the same bits as on a CPU. If not, the CPU has to compute it."""
    casts_in_kernels = False
    """Whether an elementwise operator takes operands of several dtypes without copying them first."""
    fuses_norm = False
    """Whether torch's RMSNorm is one kernel, which keeps only its input."""
    collectives = "gloo"
    """The backend of a process group with several such devices."""

    @property
    def pins(self) -> bool:
        """Whether copies should go through pinned memory."""
        return self.has_streams and may_pin()

    def count(self) -> int:
        """Return the number of such devices that torch can see."""
        return 1

    def select(self, rank: int) -> int:
        """Select the device of a local rank, and return the number by which DeepSpeed knows it."""
        return rank

    def selected(self) -> int:
        """Return the index of the selected device."""
        return 0

    def properties(self, index: int | None = None) -> DeviceProperties:
        """Return the name, size and supported dtypes of a device."""
        return DeviceProperties("CPU", total_memory(), has_bf16=False)

    def memory(self, index: int | None = None) -> tuple[int, int]:
        """Return the free bytes and all bytes."""
        return available_memory(), total_memory()

    def own_memory(self) -> tuple[int, int]:
        """Return the bytes of this process's tensors on a GPU, and those that its allocator has reserved there."""
        return 0, 0

    def release_cache(self) -> None:
        """Give back the memory that this process's allocator keeps on a GPU without a use."""

    def limit_to_free_memory(self) -> None:
        """Let this process's allocations fail shortly before they take all that is free on a GPU now."""

    def peak_memory(self) -> int:
        """Return the most bytes that this process had on the device at any time."""
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)

    def reset_peak_memory(self) -> None:
        """Let the peak begin anew, where the device can do that."""

    def synchronize(self) -> None:
        """Wait until the device has finished what it was given."""

    def pin_in_place(self, values: Tensor) -> Callable[[], object] | None:
        """Pin a host's tensor that has its pages to itself. Return what undoes that, or None if it cannot be pinned."""
        return None

    def mark(self) -> torch.cuda.Event | None:
        """Return a timing event for a `Stopwatch`. A device without events synchronizes and returns None."""
        self.synchronize()
        return None

    def record_event(self, device: torch.device) -> Callable[[], None]:
        """Return a function that waits for the copies which this thread has begun so far."""
        return lambda: None

    @contextmanager
    def side_stream(self, index: int) -> Iterator[None]:
        """Run the enclosed kernels on a second stream: after other threads' earlier ones, beside their later ones."""
        yield

    def use_own_stream(self, index: int) -> None:
        """Select a device for the calling thread, and let its work wait for that of no other thread."""

    def wait_for_stream(self) -> None:
        """Wait until the device has finished what the calling thread has given it."""

    def arriving(self, shape: tuple[int, ...], dtype: torch.dtype, device: str) -> Tensor:
        """Return an empty tensor that another thread may fill at once, and that the computing thread uses then."""
        return torch.empty(shape, dtype=dtype, device=device)

    def identity(self) -> str:
        """Return a unique id of this GPU; empty if processes cannot share its memory."""
        return ""

    def share(self, values: Tensor) -> list[Any]:
        """Return plain values with which another process on this GPU can open a flat tensor of bytes."""
        raise NotImplementedError

    def open_shared(self, shared: list[Any], like: Tensor) -> Tensor:
        """Open another process's tensor, given what `share` has returned there."""
        raise NotImplementedError

    def offload(self, values: Tensor) -> Tensor:
        """Begin to copy a tensor into the machine's memory, beside later kernels. Only `fetch` may read the copy."""
        return values.to("cpu", non_blocking=self.pins)

    def fetch(self, offloaded: Tensor, device: torch.device) -> Callable[[], Tensor]:
        """Begin to copy such a tensor back. Return a function that returns it, and lets later kernels wait for it."""
        values = offloaded.to(device, non_blocking=self.has_streams)
        return lambda: values

    @contextmanager
    def attention_for_any_length(self) -> Iterator[None]:
        """Choose only kernels of attention for which a new length costs nothing."""
        yield

    def fuses_grouped_attention(self, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None) -> bool:
        """Whether a fused kernel takes these keys and values, which have fewer heads than the queries."""
        return True

    def has_varlen_flash(self, query: Tensor, key: Tensor, value: Tensor) -> bool:
        """Whether flash attention takes these tensors as documents of variable lengths."""
        return False

    def has_varlen_efficient(self, query: Tensor, key: Tensor, value: Tensor) -> bool:
        """Whether memory-efficient attention takes these tensors as documents of variable lengths."""
        return False

    def widens_products(self) -> bool:
        """Whether the kernel that multiplies bf16 matrices can add its result to a sum in fp32."""
        return False

    def groups_products(self) -> bool:
        """Whether torch's `grouped_mm` runs on the device, and is faster than a matmul for each group."""
        return False

    def multiplies_fp8(self) -> bool:
        """Whether the device has a kernel for matmuls of FP8 matrices."""
        return False


class _Nvidia(Accelerator):
    has_streams = True
    casts_in_kernels = True
    fuses_norm = torch.__version__ >= "2.9"
    collectives = "nccl"

    def __init__(self) -> None:
        self._copy_streams: dict[torch.device, torch.cuda.Stream] = {}
        self._idle_stream: torch.cuda.Stream | None = None
        self._side_stream: torch.cuda.Stream | None = None

    def count(self) -> int:
        return torch.cuda.device_count()

    def select(self, rank: int) -> int:
        index = rank % self.count()  # Ray shows each shard only its own GPU, as number 0
        torch.cuda.set_device(index)
        return index

    def selected(self) -> int:
        return torch.cuda.current_device()

    def properties(self, index: int | None = None) -> DeviceProperties:
        card = torch.cuda.get_device_properties(index)
        capability = card.major, card.minor
        return DeviceProperties(card.name, card.total_memory, capability >= BF16_CAPABILITY, capability)

    def memory(self, index: int | None = None) -> tuple[int, int]:
        return torch.cuda.mem_get_info(index)

    def own_memory(self) -> tuple[int, int]:
        return torch.cuda.memory_allocated(), torch.cuda.memory_reserved()

    def release_cache(self) -> None:
        torch.cuda.empty_cache()

    def limit_to_free_memory(self) -> None:
        free, total = self.memory()
        _, reserved = self.own_memory()
        torch.cuda.set_per_process_memory_fraction(min(1.0, max(0.0, (free + reserved) / total - FREE_MARGIN)))

    def peak_memory(self) -> int:
        return torch.cuda.max_memory_allocated()

    def reset_peak_memory(self) -> None:
        torch.cuda.reset_peak_memory_stats()

    def synchronize(self) -> None:
        torch.cuda.synchronize()

    def pin_in_place(self, values: Tensor) -> Callable[[], object] | None:
        if not self.pins:
            return None
        runtime = torch.cuda.cudart()  # type: ignore[no-untyped-call]
        if int(runtime.cudaHostRegister(values.data_ptr(), values.nbytes, 0)) == 0:
            return lambda: runtime.cudaHostUnregister(values.data_ptr())
        with suppress(RuntimeError):  # CUDA reports the error once more, with the next kernel
            torch.ones(1, device="cuda")
        return None

    def mark(self) -> torch.cuda.Event | None:
        event = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
        event.record()
        return event

    def record_event(self, device: torch.device) -> Callable[[], None]:
        wait: Callable[[], None] = torch.cuda.current_stream(device).record_event().synchronize
        return wait

    @contextmanager
    def side_stream(self, index: int) -> Iterator[None]:
        if self._side_stream is None:  # each further stream would cache its own blocks
            self._side_stream = torch.cuda.Stream(index)  # type: ignore[no-untyped-call]
        stream = self._side_stream
        stream.wait_stream(torch.cuda.default_stream(index))
        with torch.cuda.stream(stream):
            yield

    def use_own_stream(self, index: int) -> None:
        torch.cuda.set_device(index)
        # Torch has 32 streams of each priority, and hands them out again. No other work should wait behind a peer.
        torch.cuda.set_stream(torch.cuda.Stream(index, priority=-1))  # type: ignore[no-untyped-call]

    def wait_for_stream(self) -> None:
        event = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]  # or the wait would spin on a core
        event.record()
        event.synchronize()

    def arriving(self, shape: tuple[int, ...], dtype: torch.dtype, device: str) -> Tensor:
        """Allocate the tensor on an idle stream: kernels may still use a free block of the computing stream."""
        if self._idle_stream is None:
            self._idle_stream = torch.cuda.Stream()  # type: ignore[no-untyped-call]
        with torch.cuda.stream(self._idle_stream):
            values = torch.empty(shape, dtype=dtype, device=device)
        values.record_stream(torch.cuda.default_stream())
        return values

    def identity(self) -> str:
        return str(getattr(torch.cuda.get_device_properties(self.selected()), "uuid", ""))

    def share(self, values: Tensor) -> list[Any]:
        storage: Any = values.untyped_storage()
        _, *memory = storage._share_cuda_()  # each process has its own number for the GPU
        return [values.storage_offset(), *memory]

    def open_shared(self, shared: list[Any], like: Tensor) -> Tensor:
        offset, *memory = shared
        storages: Any = torch.UntypedStorage
        return like.new_empty(0).set_(storages._new_shared_cuda(self.selected(), *memory), offset, like.shape, (1,))

    def _copy_stream(self, device: torch.device) -> torch.cuda.Stream:
        """Return a GPU's stream for copies.

        Both directions share it, so that a tensor is fetched only after it has been offloaded.
        """
        if device not in self._copy_streams:
            self._copy_streams[device] = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        return self._copy_streams[device]

    def offload(self, values: Tensor) -> Tensor:
        if not self.pins:  # the host waits for such a copy anyway
            return values.cpu()
        stream = self._copy_stream(values.device)
        stream.wait_stream(torch.cuda.current_stream(values.device))
        with torch.cuda.stream(stream):
            offloaded = values.to("cpu", non_blocking=True)
        values.record_stream(stream)  # or the allocator could hand its memory out during the copy
        return offloaded

    def fetch(self, offloaded: Tensor, device: torch.device) -> Callable[[], Tensor]:
        stream = self._copy_stream(device)
        # Each stream has cached blocks of its own, and those of the computing one may fill the GPU.
        values = torch.empty_like(offloaded, device=device)
        stream.wait_stream(torch.cuda.current_stream(device))  # its kernels may still use that block
        with torch.cuda.stream(stream):
            values.copy_(offloaded, non_blocking=True)
        values.record_stream(stream)
        copied = stream.record_event()

        def arrived() -> Tensor:
            torch.cuda.current_stream(device).wait_event(copied)
            return values

        return arrived

    @contextmanager
    def attention_for_any_length(self) -> Iterator[None]:
        """Turn off cuDNN's attention, which torch prefers on an H100. It can take a second to plan each new length."""
        was_enabled = torch.backends.cuda.cudnn_sdp_enabled()  # type: ignore[no-untyped-call]
        torch.backends.cuda.enable_cudnn_sdp(False)
        try:
            yield
        finally:
            torch.backends.cuda.enable_cudnn_sdp(was_enabled)

    def fuses_grouped_attention(self, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None) -> bool:
        """Whether a fused kernel takes grouped heads.

        Only flash attention does: the memory-efficient kernel needs equally many heads.
        """
        return torch.backends.cuda.can_use_flash_attention(_attention_call(query, key, value, mask))

    def has_varlen_flash(self, query: Tensor, key: Tensor, value: Tensor) -> bool:
        is_padded = query.shape[-1] % FLASH_HEAD_MULTIPLE != 0  # only `scaled_dot_product_attention` pads heads
        return not is_padded and self.fuses_grouped_attention(query, key, value, None)

    def has_varlen_efficient(self, query: Tensor, key: Tensor, value: Tensor) -> bool:
        if key.shape[1] != query.shape[1]:
            return False
        return torch.backends.cuda.can_use_efficient_attention(_attention_call(query, key, value, None))

    def widens_products(self) -> bool:
        return torch.cuda.get_device_capability() >= BF16_CAPABILITY

    def groups_products(self) -> bool:
        return torch.cuda.get_device_capability() >= BF16_CAPABILITY

    def multiplies_fp8(self) -> bool:
        return torch.cuda.get_device_capability() >= FP8_CAPABILITY


def _attention_call(query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None) -> torch.backends.cuda.SDPAParams:
    dropout = 0.0
    is_causal = False
    is_grouped = key.shape[1] != query.shape[1]
    return torch.backends.cuda.SDPAParams(query, key, value, mask, dropout, is_causal, is_grouped)


class _Amd(_Nvidia):
    """AMD's GPUs. torch's ROCm build calls them `cuda`, but their capability does not mean what NVIDIA's does."""

    def properties(self, index: int | None = None) -> DeviceProperties:
        card = torch.cuda.get_device_properties(index)
        has_bf16 = card.gcnArchName.startswith(AMD_WITH_BF16)
        return DeviceProperties(card.name, card.total_memory, has_bf16, (card.major, card.minor))

    def has_varlen_flash(self, query: Tensor, key: Tensor, value: Tensor) -> bool:
        return False

    def has_varlen_efficient(self, query: Tensor, key: Tensor, value: Tensor) -> bool:
        return False

    def widens_products(self) -> bool:
        return False

    def groups_products(self) -> bool:
        return False

    def multiplies_fp8(self) -> bool:
        architecture: str = torch.cuda.get_device_properties(None).gcnArchName
        return architecture.startswith(AMD_WITH_FP8)


class _Apple(Accelerator):
    """Apple's GPU. It shares the machine's memory, and flushes subnormal numbers to zero."""

    has_float64 = updates_exactly = False

    def count(self) -> int:
        return int(torch.backends.mps.is_available())

    def properties(self, index: int | None = None) -> DeviceProperties:
        has_bf16 = torch.backends.mps.is_macos_or_newer(14, 0)
        return DeviceProperties("Apple GPU", torch.mps.recommended_max_memory(), has_bf16)

    def memory(self, index: int | None = None) -> tuple[int, int]:
        total = torch.mps.recommended_max_memory()
        return max(0, total - torch.mps.driver_allocated_memory()), total

    def own_memory(self) -> tuple[int, int]:
        return torch.mps.current_allocated_memory(), torch.mps.driver_allocated_memory()

    def peak_memory(self) -> int:
        """Return what the allocator holds. torch records no peak here, but the allocator keeps what it once had."""
        return torch.mps.driver_allocated_memory()

    def synchronize(self) -> None:
        torch.mps.synchronize()

    def fuses_grouped_attention(self, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None) -> bool:
        return False


CPU = Accelerator()
NVIDIA = _Nvidia()
AMD = _Amd()
APPLE = _Apple()


def accelerator(device: str | torch.device) -> Accelerator:
    """Return the kind of a device that has torch's name, such as `cuda:0`."""
    kind = device.partition(":")[0] if isinstance(device, str) else device.type
    if kind == "cuda":
        return AMD if torch.version.hip else NVIDIA
    return APPLE if kind == "mps" else CPU


def has_cards() -> bool:
    """Whether torch reaches the driver of an NVIDIA or AMD GPU. A GPU may be counted although it does not."""
    return torch.cuda.is_available()


def with_float64(values: Tensor) -> Tensor:
    """Return a tensor on a device that has float64: the same tensor, or a copy on the CPU."""
    return values if accelerator(values.device).has_float64 else values.cpu()
