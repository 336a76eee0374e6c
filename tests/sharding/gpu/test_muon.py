"""On a GPU, Muon multiplies bytes and gets the bits of the CPU."""

from __future__ import annotations

from unittest import mock

import pytest
import torch

from sharding.optimizers import exact_products
from sharding.optimizers.exact_products import exact_product, orthogonalized
from tests.sharding.gpu.processes import on_gpus

pytestmark = pytest.mark.slow


def orthogonalise_on_both(gpu, *_):
    generator = torch.Generator().manual_seed(0)
    matrices = [torch.randn(shape, generator=generator) for shape in ((64, 160), (70, 33), (1, 7), (4, 5))]
    matrices[1] *= 10.0 ** torch.randint(-9, 3, (70, 1), generator=generator)
    matrices[3][1:] = -0.0
    exact_products.multiplies_bytes(matrices[0].cuda().device)
    with gpu.counting() as counts:
        found = [orthogonalized(one.cuda()).cpu().numpy().tobytes() for one in matrices]
    diverged = exact_product(torch.tensor([[torch.nan, 1.0]]).double().cuda(), torch.ones(2, 1).double().cuda())
    assert diverged.isnan().all()
    return found == [orthogonalized(one).numpy().tobytes() for one in matrices], set(counts.product_flops)


def orthogonalise_without_int8(*arguments):
    with (
        mock.patch("torch._int_mm", side_effect=RuntimeError("CUBLAS_STATUS_NOT_SUPPORTED")),
        mock.patch.object(exact_products.log, "warning") as warn,
    ):
        return *orthogonalise_on_both(*arguments), warn.call_count


def test_a_gpu_gets_the_bits_of_the_cpu_without_a_product_in_float64():
    assert on_gpus(orthogonalise_on_both) == [(True, {torch.int8})]


def test_a_gpu_without_products_of_bytes_gets_them_too_and_warns_once():
    assert on_gpus(orthogonalise_without_int8) == [(True, {torch.float64}, 1)]


@pytest.mark.parametrize("value", [2**22, -(2**22), -32896, 32639])
def test_products_of_the_most_extreme_bytes_are_exact(value):
    terms = 512 if abs(value) == 2**22 else exact_products.MAX_TERMS
    a = torch.full((1, terms), float(value), dtype=torch.float64)
    assert exact_products.sliced_product(a, a).item() == terms * value**2
    assert exact_products.sliced_product(a, -a).item() == -terms * value**2
