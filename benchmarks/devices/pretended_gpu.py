"""A pretended GPU, on which the CUDA path of torch and DeepSpeed runs without a card.

Values stay in the machine's memory, and some storages are said to be on `cuda:0`. As on a card, mixed operands,
`.numpy()` of such a tensor and a host tensor in a call of NCCL are errors, and memory runs out. So is an attention
mask that has lost its alignment. Copies, waits and the bytes that kernels move are counted.
It cannot show kernels, races between streams, NCCL itself or speed, and runs the formulas of compiled kernels as they
are. `change_card` makes it one of AMD's cards,
or Apple's GPU, which refuses float64, streams and pinned memory, and flushes subnormal results to zero.

    gpu = pretend()  # in a process of its own, before DeepSpeed is imported
    with gpu.counting() as counts:
        engine.apply(...)
    counts.copied_bytes, counts.waits, counts.peak_bytes

A `TorchFunctionMode` sees Python's calls, which name devices. A `TorchDispatchMode` sees every operator, also those of
a backward pass. Both are private parts of torch in places.
"""

from __future__ import annotations

import os
import sys
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cache, partial
from types import FrameType, SimpleNamespace
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes

from actors.shards.direct.carriers import GlooCarrier, gloo_interface
from sharding.engine import compilation
from sharding.model import fusions
from sharding.model.kernels import _RMSNorm

DEVICE = torch.device("cuda", 0)
APPLE_DEVICE = torch.device("mps", 0)
ARITHMETIC = {"add", "sub", "mul", "div", "sqrt"}
SIZED_BY_VALUES = {"_local_scalar_dense", "nonzero", "bincount", "masked_select", "equal", "_unique2", "unique_dim"}
"""Operators for whose result the host has to wait."""
INDEXING = {"index", "index_put", "index_put_", "_index_put_impl_"}
"""They take indices from the host, too."""
PRODUCTS = {"mm", "addmm", "addmm_", "bmm", "baddbmm", "_int_mm"}
REDUCTIONS = {"sum", "mean", "prod", "cumsum", "linalg_vector_norm"}
"""To reduce in another type, CUDA copies the operand first, unless that leads from 16 bits to fp32."""


@dataclass(frozen=True)
class Card:
    """What torch says about the GPU."""

    name: str = "Pretended GPU"
    capability: tuple[int, int] = (8, 9)
    memory_bytes: int = 24 << 30
    visible: int = 1
    """Number of cards that the process sees. Ray shows a shard one."""
    backend: Literal["cuda", "rocm", "mps"] = "cuda"
    flops: float = 1e12
    """What a measurement of its speed gives. That of the processor would make equal cards unequal by chance."""
    has_backward_thread: bool = False
    """Whether backward passes run in a thread of their own, as with CUDA. Without one, tracebacks are shorter."""

    @property
    def device(self) -> torch.device:
        """The device of its tensors."""
        return APPLE_DEVICE if self.backend == "mps" else DEVICE

    @property
    def is_recent(self) -> bool:
        """Whether it has flash attention and fast bf16."""
        return self.capability >= ((11, 0) if self.backend == "rocm" else (8, 0))


RADEON = Card("Pretended Radeon", (10, 3), 16 << 30, backend="rocm")
"""Like an RX 6800, it has a higher capability than an RTX 40, but neither flash attention nor fast bf16."""
APPLE_GPU = Card("Apple GPU", (0, 0), 12 << 30, backend="mps")


@dataclass
class Counts:
    """What has happened on the GPU."""

    to_device_bytes: int = 0
    to_host_bytes: int = 0
    pageable_bytes: int = 0
    """Those of the copied bytes whose place in the host was not pinned."""
    waits: int = 0
    """Times that the host has waited for the device. A copy without `non_blocking` is one."""
    operations: int = 0
    """Operators that are not views: roughly, launches of kernels."""
    attention: int = 0
    """Forward calls of attention."""
    unfused_attention: int = 0
    """Calls of attention for which CUDA has no fused kernel."""
    peak_bytes: int = 0
    product_flops: Counter[torch.dtype] = field(default_factory=Counter)
    """Of matrix products, by the type of their factors."""
    waits_at: Counter[str] = field(default_factory=Counter)
    """By the line of the project that caused them."""
    bytes_at: Counter[str] = field(default_factory=Counter)
    """The same of copied bytes."""
    moved_bytes: int = 0
    """Of the operands and results of all operators but indexing and allocations: roughly, the memory's traffic."""
    cudnn_attention: int = 0
    """Calls of attention for which torch may choose cuDNN, which builds a plan for each length."""
    outer_products: int = 0
    """Calls of `bmm` that torch would send to Triton, which needs a compiler."""
    pinned_bytes: int = 0
    """Of the blocks that torch has pinned, each rounded up to a power of two."""
    calls: Counter[str] = field(default_factory=Counter)
    """Of each operator."""

    @property
    def copied_bytes(self) -> int:
        """Bytes that have crossed the bus in either direction."""
        return self.to_device_bytes + self.to_host_bytes


class PretendedGpu:
    """Knows which memory is on the device or pinned, and counts."""

    def __init__(self, card: Card) -> None:
        self.card = card
        self.used_bytes = self.peak_bytes = 0
        self.backend = "gloo"
        """What the process group was asked to be. It is always gloo."""
        self.gloo_groups: set[str] = set()
        """Names of further groups that were asked to be gloo."""
        self._counting: list[Counts] = []
        self._fraction = 1.0
        self._registered: dict[int, int] = {}

    @contextmanager
    def counting(self) -> Iterator[Counts]:
        """Count what all threads do inside this context."""
        counts = Counts(peak_bytes=self.used_bytes)
        self._counting = [*self._counting, counts]
        try:
            yield counts
        finally:
            self._counting = [one for one in self._counting if one is not counts]

    def holds(self, tensor: Tensor) -> bool:
        """Whether a tensor is on the device."""
        return hasattr(_storage(tensor), "on_device")

    def is_named(self, device: Any) -> bool:
        """Whether a call's argument names this device. Raises RuntimeError for a GPU of another kind."""
        kind = self.card.device.type if isinstance(device, int) else torch.device(device).type
        if kind not in ("cpu", "meta", self.card.device.type):
            raise RuntimeError(f"this machine has no device {kind}")
        return kind == self.card.device.type

    def refuse_on_apple(self, what: str, is_used: bool = True) -> None:
        """Raise TypeError if Apple's GPU is asked for something that it lacks."""
        if is_used and self.card.backend == "mps":
            raise TypeError(f"Apple's GPU has no {what}")

    def is_pinned(self, tensor: Tensor) -> bool:
        """Whether a tensor is in pinned memory of the host."""
        storage = _storage(tensor)
        with torch._C.DisableTorchFunction():
            address = tensor.data_ptr()
        return hasattr(storage, "pinned") or any(0 <= address - at < size for at, size in self._registered.items())

    def allocate(self, tensor: Tensor) -> None:
        """Say from now on that a tensor is on the device. Raises torch.OutOfMemoryError if it has no room."""
        storage = _storage(tensor)
        if hasattr(storage, "on_device") or storage.device.type == "meta":
            return
        size = storage.nbytes()
        if self.used_bytes + size > self._fraction * self.card.memory_bytes:
            raise torch.OutOfMemoryError(f"CUDA out of memory. Tried to allocate {size} bytes.")
        storage.on_device = True
        weakref.finalize(storage, self._use, -size).atexit = False
        self._use(size)

    def _use(self, size: int) -> None:
        self.used_bytes += size
        self.peak_bytes = max(self.peak_bytes, self.used_bytes)
        for counts in self._counting:
            counts.peak_bytes = max(counts.peak_bytes, self.used_bytes)

    def register(self, address: int, size: int, flags: int = 0) -> int:
        """Stand in for `cudaHostRegister`."""
        self._registered[address] = size
        return 0

    def unregister(self, address: int) -> int:
        """Stand in for `cudaHostUnregister`."""
        del self._registered[address]
        return 0

    def wait(self, *_: object) -> None:
        """Count a wait of the host for the device."""
        for counts in self._counting:
            counts.waits += 1
            counts.waits_at[_caller()] += 1

    def copy(self, size: int, *, to_device: bool, pinned: bool = False, non_blocking: bool = False) -> None:
        """Count a copy between host and device. One into pageable memory always waits."""
        self.refuse_on_apple("streams that would make a copy without waiting safe", non_blocking)
        for counts in self._counting:
            counts.to_device_bytes += size * to_device
            counts.to_host_bytes += size * (not to_device)
            counts.pageable_bytes += size * (not pinned)
            counts.bytes_at[_caller()] += size
        if not (non_blocking and (pinned or to_device)):
            self.wait()

    def pin(self, tensor: Tensor) -> None:
        """Say from now on that a tensor is in pinned memory."""
        _storage(tensor).pinned = True
        for counts in self._counting:
            counts.pinned_bytes += 1 << max(0, _storage(tensor).nbytes() - 1).bit_length()

    def limit(self, fraction: float, device: object = None) -> None:
        """Stand in for `set_per_process_memory_fraction`."""
        self._fraction = fraction

    def launch(self, name: str, operands: list[Tensor], results: Iterable[Tensor] = ()) -> None:
        """Count an operator. `results` are those that it writes in addition to reading its operands."""
        is_whole = name not in INDEXING and "empty" not in name
        moved = sum(one.nbytes for one in (*operands, *results)) if is_whole and self._counting else 0
        for counts in self._counting:
            counts.operations += 1
            counts.calls[name] += 1
            counts.moved_bytes += moved
            counts.outer_products += name == "bmm" and operands[0].shape[-1] == 1
            if name in PRODUCTS:
                a, b = operands[-2:]
                counts.product_flops[a.dtype] += 2 * a.numel() * b.shape[-1]
            elif name == "_scaled_mm":
                a, b = operands[:2]
                counts.product_flops[a.dtype] += 2 * a.numel() * b.shape[-1]

    def attend(self, query: Tensor, *, masked: bool, grouped: bool) -> None:
        """Count a call of attention. Only flash attention takes grouped queries, and the other kernel no old bf16."""
        is_recent = self.card.is_recent
        has_flash = is_recent and query.dtype is not torch.float32 and not masked
        is_fused = has_flash or (not grouped and (is_recent or query.dtype is not torch.bfloat16))
        for counts in self._counting:
            counts.attention += 1
            counts.unfused_attention += not is_fused
            counts.cudnn_attention += torch.backends.cuda.cudnn_sdp_enabled()  # type: ignore[no-untyped-call]


def _storage(tensor: Tensor) -> Any:
    with torch._C.DisableTorchFunction():
        return tensor.untyped_storage()


def _tensors(values: Iterable[object]) -> Iterator[Tensor]:
    for value in values:
        if isinstance(value, Tensor):
            yield value
        elif isinstance(value, list | tuple):
            yield from _tensors(value)


def _caller() -> str:
    """Return the innermost line of the packages that use a device."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        file = frame.f_code.co_filename
        if ("/sharding/" in file or "/actors/" in file) and "/tests/" not in file:
            return f"{os.path.basename(file)}:{frame.f_lineno}"
        frame = frame.f_back
    return "elsewhere"


class _Target(threading.local):
    """Where the results of the current call belong. Operators are always told the CPU, so they cannot know."""

    on_device = False
    is_named = False
    """The call names a device. Otherwise `on_device` counts only for operators without operands."""

    @contextmanager
    def set(self, on_device: bool, *, is_named: bool) -> Iterator[None]:
        before = self.on_device, self.is_named
        self.on_device = on_device
        self.is_named = is_named
        try:
            yield
        finally:
            self.on_device, self.is_named = before


class _Operators(TorchDispatchMode):
    """Puts results where their operands are, and refuses what CUDA refuses."""

    def __init__(self, gpu: PretendedGpu, target: _Target) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._gpu = gpu
        self._target = target

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # else torch imports its compiler

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        gpu = self._gpu
        kwargs = kwargs or {}
        name = func._opname
        operands = list(_tensors((*args, *kwargs.values())))
        places = [gpu.holds(one) for one in operands]
        if func.namespace == "c10d":
            group = next(dist.ProcessGroup.unbox(one) for one in args if isinstance(one, torch.ScriptObject))
            self._collective(name, operands, places, "gloo" if group.group_name in gpu.gloo_groups else gpu.backend)
            result = func(*args, **kwargs)
            return (result[0], _finished(result[1])) if name == "_reduce_scatter_base_" else result
        if self._target.is_named or not operands or name == "lift_fresh":
            on_device = self._target.on_device
        elif name == "copy_" and places[0] != places[1]:
            host = operands[places[0]]
            non_blocking = bool(args[2:] and args[2])
            gpu.copy(operands[0].nbytes, to_device=places[0], pinned=gpu.is_pinned(host), non_blocking=non_blocking)
            return func(*args, **kwargs)
        elif on_device := any(places):
            self._check(name, operands, places)
            if name in ("div", "div_") and _is_number(args[1], gpu) and args[0].is_floating_point() and not kwargs:
                func = getattr(torch.ops.aten, name.replace("div", "mul")).Tensor  # as CUDA: by the reciprocal
                args = (args[0], 1 / float(args[1]))
        if func is torch.ops.aten.addmm.dtype_out and any(places):  # only CUDA has it
            result = torch.addmm(args[0], args[1].float(), args[2].float(), **kwargs)
        else:
            result = func(*args, **kwargs)
        if gpu.card.backend == "mps" and (on_device or any(places)):
            gpu.refuse_on_apple("float64", any(one.dtype is torch.float64 for one in _tensors((result,))))
            if name.rstrip("_") in ARITHMETIC and result.dtype is torch.float32:
                result.mul_(result.abs() >= torch.finfo(torch.float32).tiny)
        if on_device:
            if name == "sqrt" and args[0].dtype is torch.float32:  # CUDA rounds it correctly, and MKL does not
                result.copy_(args[0].double().sqrt())
            if not func.is_view:
                gpu.launch(name, operands, () if "out" in kwargs else _tensors((result,)))
            for tensor in _tensors((result,)):
                gpu.allocate(tensor)
            if name in REDUCTIONS and (wide := kwargs.get("dtype")) not in (None, args[0].dtype):
                is_fused = args[0].element_size() == 2 and wide is torch.float32
                gpu.allocate(torch.empty(0 if is_fused else args[0].numel(), dtype=wide))
        return result

    def _check(self, name: str, operands: list[Tensor], places: list[bool]) -> None:
        gpu = self._gpu
        on_host = [one for one, there in zip(operands, places, strict=True) if not there and one.dim() and one.numel()]
        if name in INDEXING and places[0]:
            for indices in on_host:
                gpu.copy(indices.nbytes, to_device=True)
        elif on_host or (name.endswith("_") and not places[0] and operands[0].numel()):
            raise RuntimeError(f"Expected all tensors to be on the same device, but found cuda:0 and cpu ({name})")
        if name in SIZED_BY_VALUES or (name in INDEXING and any(one.dtype is torch.bool for one in operands[1:])):
            gpu.wait()
        if name == "_int_mm":
            rows, inner = operands[0].shape
            columns = operands[1].shape[1]
            if rows <= 16 or inner % 8 or columns % 8 or not (operands[0].stride(1) == operands[1].stride(0) == 1):
                raise RuntimeError("_int_mm needs over 16 rows, other sizes in eights, and b in column-major order")
        elif name == "_scaled_mm":
            a, b = operands[:2]
            if b.shape[0] % 16 or b.shape[1] % 16 or not (a.is_contiguous() and b.T.is_contiguous()):
                raise RuntimeError("_scaled_mm needs the sizes of b in sixteens, and only b in column-major order")
            if gpu.card.capability < (8, 9) or a.dtype is b.dtype is torch.float8_e5m2 or not all(places):
                raise RuntimeError("_scaled_mm needs capability 8.9, a factor in e4m3, and its scales on the GPU")
        elif name in PRODUCTS and not operands[-1].is_floating_point():
            raise RuntimeError(f"{name} is not implemented for {operands[-1].dtype} on CUDA")

    def _collective(self, name: str, operands: list[Tensor], places: list[bool], backend: str) -> None:
        self._gpu.refuse_on_apple("collective calls", any(places))
        if backend == "nccl" and not all(places) and name != "barrier":
            raise RuntimeError(f"No backend type associated with device type cpu ({name})")
        if "nccl" not in backend:  # gloo works on copies in the host
            for tensor in (one for one, there in zip(operands, places, strict=True) if there):
                self._gpu.copy(tensor.nbytes, to_device=False, pinned=True)
                self._gpu.copy(tensor.nbytes, to_device=True, pinned=True)


def _finished(boxed_work: Any) -> Any:
    """Wait for gloo's reduce-scatter here. It copies its result in `wait`, which would count as a copy to the card."""
    c10d: Any = torch._C._distributed_c10d
    c10d.Work.unbox(boxed_work).wait()
    done: torch.futures.Future[list[Tensor]] = torch.futures.Future()
    done.set_result([])
    return c10d._create_work_from_future(done).boxed()


def _is_number(value: Any, gpu: PretendedGpu) -> bool:
    return (not isinstance(value, Tensor) or not (value.dim() or gpu.holds(value))) and float(value) != 0


class _KeepsMask(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, query: Tensor, bias: Tensor) -> Tensor:
        ctx.save_for_backward(bias)
        return query.view_as(query)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        if any(stride % 4 for stride in ctx.saved_tensors[0].stride()[:-1]):
            raise RuntimeError("attn_bias is not correctly aligned")
        return gradients[0], None


class _Calls(TorchFunctionMode):
    """Answers questions about a tensor's device, and carries out the calls that name one."""

    def __init__(self, gpu: PretendedGpu, target: _Target) -> None:
        super().__init__()
        self._gpu = gpu
        self._target = target

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        gpu = self._gpu
        kwargs = dict(kwargs or {})
        name = getattr(func, "__name__", "")
        match name:
            case "__get__":
                answers = {"device": gpu.card.device, f"is_{gpu.card.device.type}": True, "is_cpu": False}
                asked = getattr(func.__self__, "__name__", "")
                return answers[asked] if asked in answers and gpu.holds(args[0]) else func(*args)
            case "device" | "_parse_to" | "__set__":
                return func(*args, **kwargs)
            case "record_stream":
                return None
            case "is_pinned":
                return gpu.is_pinned(args[0])
            case "pin_memory":
                return self._pinned(args[0].clone())
            case "numpy" | "__array__" if gpu.holds(args[0]):
                raise TypeError("can't convert cuda:0 device type tensor to numpy. Use Tensor.cpu() first.")
            case "tolist" if gpu.holds(args[0]):
                gpu.copy(args[0].nbytes, to_device=False)
            case "cpu" | "cuda":
                return self._to(args[0], name, non_blocking=kwargs.get("non_blocking", False))
            case "to":
                return self._to(*args, **kwargs)
            case "rms_norm" if gpu.holds(args[0]) and gpu.card.backend != "mps":
                # On a processor, torch's would keep copies in fp32, which CUDA's fused kernel does not.
                return _RMSNorm.apply(args[0], *args[2:])
            case "_flash_attention_forward" | "_efficient_attention_forward" if gpu.holds(args[0]):
                return (self._varlen_attention(name, *args),)
            case "scaled_dot_product_attention" if gpu.holds(args[0]):
                mask = args[3] if args[3:] else kwargs.get("attn_mask")
                gpu.attend(args[0], masked=mask is not None, grouped=kwargs.get("enable_gqa", False))
                if mask is not None and args[0].requires_grad and gpu.card.backend == "cuda":
                    args = (self._with_mask(args[0], mask), *args[1:])
        pins = kwargs.pop("pin_memory", False)
        device = kwargs.get("device")
        if device is None:
            on_device = any(map(gpu.holds, _tensors((*args, *kwargs.values()))))
        elif name == "as_tensor":
            return self._to(func(*args, **kwargs | {"device": None}), device)
        elif on_device := gpu.is_named(device):
            kwargs["device"] = "cpu"
        with self._target.set(on_device, is_named=device is not None):
            result = func(*args, **kwargs)
        if on_device and name in ("tensor", "new_tensor"):
            gpu.copy(result.nbytes, to_device=True)
        return self._pinned(result) if pins else result

    def _varlen_attention(self, name: str, query: Tensor, key: Tensor, value: Tensor, *others: Any) -> Tensor:
        """Stand in for CUDA's kernels for causal attention in documents, with one masked call of the processor's."""
        is_flash = "flash" in name
        starts, _, longest = others[:3] if is_flash else others[1:4]
        if starts.dtype is not torch.int32 or not self._gpu.holds(starts):
            raise RuntimeError("cu_seqlens_q must be an int32 tensor on CUDA")
        tokens = query.shape[-3]
        with _disable_current_modes():
            lengths = starts.diff().long()
            if int(starts[-1]) != tokens or int(lengths.max()) > longest:
                raise RuntimeError("the kernel would leave tokens out")
            documents = torch.repeat_interleave(lengths)
            mask = query.new_full((tokens, tokens), -torch.inf, requires_grad=False)
            mask.masked_fill_((documents[:, None] == documents).tril(), 0.0)
        mask.untyped_storage().on_device = True  # type: ignore[attr-defined]  # the real kernels need no memory for it
        grouped = key.shape[-2] != query.shape[-2]
        self._gpu.attend(query, masked=False, grouped=grouped)
        q, k, v = (x.view(1, *x.shape[-3:]).transpose(1, 2) for x in (query, key, value))
        with self._target.set(True, is_named=False):
            mixed = torch.nn.functional.scaled_dot_product_attention(q, k, v, mask, enable_gqa=grouped)
        return mixed.transpose(1, 2).view(query.shape)

    def _with_mask(self, query: Tensor, mask: Tensor) -> Tensor:
        """Keep a mask for the backward pass as CUDA does: with rows padded to eights, and broadcast to all heads."""
        *rows, keys = mask.shape
        with self._target.set(True, is_named=True):
            padded = torch.empty(*rows, -(-keys // 8) * 8, dtype=query.dtype)
        bias = padded[..., :keys].expand(*query.shape[:-1], keys)
        kept: Tensor = _KeepsMask.apply(query, bias)
        return kept

    def _pinned(self, tensor: Tensor) -> Tensor:
        self._gpu.refuse_on_apple("pinned memory")
        if self._gpu.holds(tensor):
            raise RuntimeError("only dense CPU tensors can be pinned")
        self._gpu.pin(tensor)
        return tensor

    def _to(self, tensor: Tensor, *args: Any, copy: bool = False, **kwargs: Any) -> Tensor:
        gpu = self._gpu
        if args and isinstance(args[0], Tensor):
            args = (gpu.card.device if gpu.holds(args[0]) else "cpu", args[0].dtype, *args[1:])
        device, dtype, non_blocking, _ = torch._C._nn._parse_to(*args, **kwargs)
        if device is not None and device.type == "meta":
            return tensor.to(*args, **kwargs)
        on_device = gpu.holds(tensor) if device is None else gpu.is_named(device)
        moves = on_device != gpu.holds(tensor)
        with self._target.set(on_device, is_named=True):
            result = tensor.to(dtype or tensor.dtype, copy=copy or moves)
        if moves:
            if non_blocking and not on_device:
                self._pinned(result)
            pinned = gpu.is_pinned(tensor if on_device else result)
            gpu.copy(result.nbytes, to_device=on_device, pinned=pinned, non_blocking=non_blocking)
        return result


def pretend(card: Card = Card()) -> PretendedGpu:
    """Give this process a pretended GPU for the rest of its life, also the threads that it starts later.

    Raises RuntimeError if DeepSpeed has been imported: it keeps the accelerator that it has found first.
    """
    if "deepspeed" in sys.modules:
        raise RuntimeError("a GPU must be pretended before DeepSpeed is imported; use a new process")
    os.environ["DS_ACCELERATOR"] = "cuda"
    gpu = PretendedGpu(card)
    target = _Target()
    _replace_cuda(gpu)
    _replace_nccl(gpu)
    _replace_speed(gpu)
    fusions._compiled = lambda formula, backend: formula  # type: ignore[assignment]
    compilation.check_compiler = _refuse_compiler
    vars(compilation)["has_equal_bits"] = lambda device, dtype: False  # Triton's kernel needs a driver
    _watch_all_code(gpu, lambda: _Operators(gpu, target), lambda: _Calls(gpu, target))
    return gpu


def _refuse_compiler(spare_on_host: int, spare_on_card: int) -> None:
    """Torch's CUDA build has Triton, but the process that would compile beside the shard has no mock GPU."""
    raise compilation.NotCompiledError("a mock GPU has no compiler")


def change_card(gpu: PretendedGpu, card: Card) -> None:
    """Exchange the card before anything is built on it. There is no way back from Apple's GPU."""
    gpu.card = card
    vars(torch.version)["hip"] = "7.1" if card.backend == "rocm" else None
    if card.backend != "mps":
        return
    from deepspeed.accelerator import set_accelerator
    from deepspeed.accelerator.mps_accelerator import MPS_Accelerator

    asked = ("current_device", "get_device_name", "get_device_capability", "get_device_properties", "mem_get_info")
    for name in (*asked, "Stream", "Event", "current_stream", "default_stream", "synchronize", "set_device"):
        setattr(torch.cuda, name, lambda *args, **kwargs: gpu.refuse_on_apple("CUDA"))
    vars(torch.cuda).update(is_available=lambda: False, device_count=lambda: 0)
    # Torch caches both answers, and from 2.14 on its compiler reads the `__wrapped__` of such a cache.
    vars(torch.backends.mps).update(
        is_available=cache(lambda: True), is_macos_or_newer=cache(lambda major, minor: True)
    )
    vars(torch.mps).update(
        dict.fromkeys(("current_allocated_memory", "driver_allocated_memory"), lambda: gpu.used_bytes),
        recommended_max_memory=lambda: gpu.card.memory_bytes,
        synchronize=gpu.wait,
        empty_cache=lambda: None,
    )
    set_accelerator(MPS_Accelerator())


def _replace_cuda(gpu: PretendedGpu) -> None:
    def select(device: Any) -> None:
        if (device if isinstance(device, int) else torch.device(device).index or 0) >= gpu.card.visible:
            raise RuntimeError("CUDA error: invalid device ordinal")

    def properties(*_: object) -> SimpleNamespace:
        major, minor = gpu.card.capability
        names = {"name": gpu.card.name, "gcnArchName": f"gfx{major}{minor}0"}
        return SimpleNamespace(**names, total_memory=gpu.card.memory_bytes, major=major, minor=minor)

    def has_flash(call: Any) -> bool:
        return gpu.card.is_recent and call.query.dtype is not torch.float32 and call.attn_mask is None

    def has_efficient(call: Any) -> bool:
        return gpu.card.is_recent or call.query.dtype is not torch.bfloat16

    class Finished(nullcontext[None]):
        """A stream or an event. All work is done at once."""

        def __init__(self, *args: object, **kwargs: object) -> None:
            super().__init__()
            self.made_at = time.perf_counter()

        def elapsed_time(self, later: Finished) -> float:
            return 1000 * (later.made_at - self.made_at)

        def __getattr__(self, name: str) -> Callable[..., object]:
            answers: dict[str, Callable[..., object]] = {"synchronize": gpu.wait, "record_event": Finished}
            return answers.get(name, lambda *args, **kwargs: 1)

    runtime = SimpleNamespace(
        cudaHostRegister=gpu.register, cudaHostUnregister=gpu.unregister, cudaError=SimpleNamespace(success=0)
    )
    answers: dict[str, Callable[[], object]] = {
        "is_available": lambda: gpu.card.visible > 0,
        "device_count": lambda: gpu.card.visible,
        "current_device": lambda: 0,
        "get_device_name": lambda: gpu.card.name,
        "get_device_capability": lambda: gpu.card.capability,
        "get_device_properties": properties,
        "is_bf16_supported": lambda: True,
        "is_current_stream_capturing": lambda: False,
        "mem_get_info": lambda: (gpu.card.memory_bytes - gpu.used_bytes, gpu.card.memory_bytes),
        "memory_stats": dict,
        "reset_peak_memory_stats": lambda: setattr(gpu, "peak_bytes", gpu.used_bytes),
        "synchronize": gpu.wait,
        "cudart": lambda: runtime,
        **dict.fromkeys(("init", "empty_cache"), lambda: None),
        **dict.fromkeys(("memory_allocated", "memory_reserved"), lambda: gpu.used_bytes),
        **dict.fromkeys(("max_memory_allocated", "max_memory_reserved"), lambda: gpu.peak_bytes),
    }
    for name, answer in answers.items():
        setattr(torch.cuda, name, lambda *args, _answer=answer, **kwargs: _answer())
    streams = ("Stream", "Event", "stream", "set_stream", "current_stream", "default_stream")
    vars(torch.cuda).update(
        dict.fromkeys(streams, Finished), set_device=select, set_per_process_memory_fraction=gpu.limit
    )
    vars(torch.backends.cuda).update(can_use_flash_attention=has_flash, can_use_efficient_attention=has_efficient)
    vars(torch._C).setdefault("_cuda_getCurrentRawStream", lambda device: 0)  # bitsandbytes looks it up on import
    vars(torch.cuda.nvtx).update(dict.fromkeys(("range_push", "range_pop"), lambda *args: 0))


def _replace_speed(gpu: PretendedGpu) -> None:
    from sharding.measurement import device as measurement

    measure = measurement._measured_flops

    def flops(device: str, dtype: torch.dtype) -> float:
        found = measure(device, dtype)
        return found if device == "cpu" else gpu.card.flops

    measurement.MATRIX["cuda"] = 64  # the processor has to compute this product
    measurement._measured_flops = flops


def _replace_nccl(gpu: PretendedGpu) -> None:
    start = dist.init_process_group
    form = dist.new_group

    def start_gloo(backend: str, **options: Any) -> None:
        gpu.backend = backend
        options.pop("device_id", None)
        start("gloo", **options)

    def form_group(*args: Any, **options: Any) -> Any:
        group = form(*args, **options)
        if options.get("backend") == "gloo" and isinstance(group, dist.ProcessGroup):
            gpu.gloo_groups.add(group.group_name)
        return group

    class PairGroup:
        """The group of a direct link, which is made without `new_group`."""

        @staticmethod
        def Options(**options: object) -> SimpleNamespace:  # noqa: N802
            return SimpleNamespace(config=SimpleNamespace())

        def __init__(self, store: Any, rank: int, size: int, options: object) -> None:
            self._gloo = GlooCarrier(store, rank, gloo_interface("127.0.0.1", ""))
            self.abort = self._gloo.abort
            self.send = partial(self._carry, self._gloo.send)
            self.recv = partial(self._carry, self._gloo.receive)

        def _carry(self, call: Callable[[Tensor], None], tensors: list[Tensor], peer: int, tag: int) -> Any:
            if not gpu.holds(tensors[0]):
                raise RuntimeError("NCCL has got a tensor in the machine's memory")
            call(tensors[0])
            return SimpleNamespace(wait=lambda: None)

    vars(dist).update(new_group=form_group, ProcessGroupNCCL=PairGroup)
    vars(dist).update(
        init_process_group=start_gloo, get_backend=lambda group=None: gpu.backend, is_nccl_available=lambda: True
    )


def _watch_all_code(gpu: PretendedGpu, operators: Callable[[], _Operators], calls: Callable[[], _Calls]) -> None:
    """Enter the modes here and in new threads. torch leaves `calls` for a backward pass and for saving tensors."""

    def watched(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            with nullcontext() if torch._C._len_torch_function_stack() else calls():
                return function(*args, **kwargs)

        return call

    hooks: Any = torch.autograd.graph.saved_tensors_hooks
    threads: Any = threading.Thread
    make_hooks = hooks.__init__
    run_thread = threads._bootstrap_inner

    def run_watched(thread: threading.Thread) -> None:
        with operators(), calls():
            run_thread(thread)

    hooks.__init__ = lambda self, pack, unpack: make_hooks(self, watched(pack), watched(unpack))
    threads._bootstrap_inner = run_watched
    run_backward = watched(vars(torch.autograd)["_engine_run_backward"])

    def backward(*args: Any, **kwargs: Any) -> Any:
        if not gpu.card.has_backward_thread:
            return run_backward(*args, **kwargs)
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(run_backward, *args, **kwargs).result()

    vars(torch.autograd)["_engine_run_backward"] = backward
    operators().__enter__()  # type: ignore[no-untyped-call]
    calls().__enter__()  # type: ignore[no-untyped-call]
