"""The bytes that a card's memory moves for a product with quantised weights, and the limit of that memory under WSL."""

from __future__ import annotations

from unittest import mock

import numpy as np
import pytest
import torch

from benchmarks.devices.pretended_gpu import Card
from orchestrator.planning.machines.this_machine import multiplies_4_bits
from sharding.engine import device_choice
from sharding.local_config import LocalConfig
from sharding.parallel.frozen import QuantizedMatrix
from sharding.parallel.slices import ParameterSlice
from sharding.plan import frozen_sizes
from sharding.pretrained.stored import MemoryTensor
from sharding.pretrained.value_types import SCALED, TRANSPOSED, quantize
from tests.sharding.gpu.processes import on_gpus

pytestmark = pytest.mark.slow
SHAPE = (1024, 1024)
TILES = 4


def product(dtype, rows, device, counting=mock.MagicMock):
    generator = torch.Generator().manual_seed(0)
    source = MemoryTensor(dtype, SHAPE, quantize(torch.randn(SHAPE, generator=generator).numpy().ravel(), dtype))
    matrix = QuantizedMatrix(dtype, source.pieces(), ParameterSlice(SHAPE, (0, 0), SHAPE), device)
    x = torch.randn(rows, SHAPE[1], generator=generator).to(device, torch.bfloat16)
    with mock.patch.object(frozen_sizes, "GPU_TILE", SHAPE[0] * SHAPE[1] // TILES), counting() as counts:
        y = matrix.product(x)
    return y.float().cpu().numpy(), counts


def products(gpu, rank, rendezvous, cases):
    assert multiplies_4_bits("cuda", torch.bfloat16)
    with mock.patch.object(QuantizedMatrix, "product", lambda matrix, x: 0 * x):
        assert not multiplies_4_bits("cuda", torch.bfloat16)
    return [product(dtype, rows, "cuda", gpu.counting) for dtype, rows in cases]


def test_decoding_moves_few_bytes_for_each_weight():
    most_bytes = {("INT8", 1): 5.1, ("INT6", 1): 10.5, ("NF4", 1): 0.6, ("NF4", 17): 0.85}
    (found,) = on_gpus(products, list(most_bytes))
    for (case, most), (y, counts) in zip(most_bytes.items(), found, strict=True):
        assert y == pytest.approx(product(*case, "cpu")[0], abs=0.5, rel=0.01)
        assert counts.moved_bytes / (SHAPE[0] * SHAPE[1]) <= most
    assert [counts.calls["gemm_4bit"] for _, counts in found] == [0, 0, 1, TILES]


def published_products(gpu, rank, rendezvous):
    """Return the largest error of each type of blocks, whose codes and scales are random, relative to the result."""
    generator = np.random.default_rng(0)
    errors = {}
    for dtype in SCALED.keys() - {TRANSPOSED}:
        blocks = generator.integers(0, 120, 64 * SCALED[dtype].itemsize, np.uint8).view(SCALED[dtype])
        blocks["scale"] = generator.integers(120, 130, blocks["scale"].shape)
        source = MemoryTensor(dtype, (32, 128), blocks)
        matrix = QuantizedMatrix(dtype, source.pieces(), ParameterSlice((32, 128), (0, 0), (32, 128)), "cuda")
        found = matrix.product(torch.eye(128).to("cuda", torch.bfloat16)).float().cpu().numpy().T
        errors[dtype] = np.abs(found - source.floats(range(32))).max() / np.abs(found).max()
    return errors


def test_a_card_widens_every_published_type_as_numpy_does():
    (errors,) = on_gpus(published_products)
    assert len(errors) == 11 and max(errors.values()) < 0.01


def try_4_bits(gpu, rank, rendezvous):
    with gpu.counting() as counts:
        return multiplies_4_bits("cuda", torch.float32), counts.operations


def test_a_card_for_which_bitsandbytes_would_end_the_process_is_not_tried():
    assert on_gpus(try_4_bits, card=Card("GTX 970", (5, 2))) == [(False, 0)]


def test_only_under_wsl_a_device_that_is_not_ready_counts_as_full(monkeypatch):
    error = RuntimeError("CUDA driver error: device not ready")
    assert not device_choice.is_out_of_memory(error)
    monkeypatch.setattr(device_choice, "is_wsl", lambda: True)
    assert device_choice.is_out_of_memory(error)


def allocate_beyond_what_was_free(gpu, rank, rendezvous):
    """Under WSL, a card reports the memory of other programs as used, and gives it out nevertheless."""
    with (
        mock.patch.object(device_choice, "is_wsl", lambda: True),
        mock.patch.object(torch.cuda, "mem_get_info", lambda index: (1 << 20, 4 << 20)),
    ):
        device_choice.prepare_device("cuda", LocalConfig(), "fp32")
    torch.empty(1 << 19, dtype=torch.uint8, device="cuda")
    with pytest.raises(torch.OutOfMemoryError):
        torch.empty(2 << 20, dtype=torch.uint8, device="cuda")
    with pytest.raises(torch.OutOfMemoryError):  # a margin stays free
        torch.empty((1 << 20) - 4096, dtype=torch.uint8, device="cuda")


def test_under_wsl_a_full_card_raises_an_error():
    on_gpus(allocate_beyond_what_was_free, card=Card(memory_bytes=4 << 20))
