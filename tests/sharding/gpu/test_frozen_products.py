"""The bytes that a card's memory moves for a product with quantised weights, and the limit of that memory under WSL."""

from __future__ import annotations

from unittest import mock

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
from sharding.pretrained.value_types import quantize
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
    most_bytes = {("INT8", 1): 5.1, ("NF4", 1): 0.6, ("NF4", 17): 0.85}
    (found,) = on_gpus(products, list(most_bytes))
    for (case, most), (y, counts) in zip(most_bytes.items(), found, strict=True):
        assert y == pytest.approx(product(*case, "cpu")[0], abs=0.5, rel=0.01)
        assert counts.moved_bytes / (SHAPE[0] * SHAPE[1]) <= most
    assert [counts.calls["gemm_4bit"] for _, counts in found] == [0, 1, TILES]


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


def test_under_wsl_a_full_card_raises_an_error():
    on_gpus(allocate_beyond_what_was_free, card=Card(memory_bytes=4 << 20))
