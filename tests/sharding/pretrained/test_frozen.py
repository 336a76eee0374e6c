"""Frozen weights in 16, 8 and 4 bits, compared with bitsandbytes, transformers and peft."""

from __future__ import annotations

import dataclasses
import os
import sys
import types

import numpy as np
import pytest
import torch

from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.generation.copies import CommitCopies
from sharding.model.initial_values import InitialValues
from sharding.model.loading import frozen_layers
from sharding.model.stage import build_stage, whole_model
from sharding.parallel.frozen import QuantizedMatrix, bitsandbytes_operators
from sharding.parallel.slices import ParameterSlice
from sharding.plan import frozen_sizes, loss_chunks
from sharding.plan.partition import whole_stage
from sharding.pretrained import quantized_cache, stored
from sharding.pretrained.names import hub_name
from sharding.pretrained.value_types import quantize, to_floats
from sharding.pretrained.weights import in_memory
from tests.sharding.generation.pipeline import CPU, answers, plain_answers
from tests.sharding.pretrained.models import model_config, save_model, their_model, trainable

pytestmark = pytest.mark.slow
LORA = {"lora_rank": 2, "lora_targets": ["all-linear"]}
IDS = torch.arange(26).view(2, 13) * 7


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    """Tiny matrices then have several pieces and tiles, and the loss has chunks, as with large models."""
    monkeypatch.setattr(stored, "PIECE_VALUES", 500)
    monkeypatch.setattr(frozen_sizes, "CPU_TILE", 1)
    monkeypatch.setattr(loss_chunks, "FEW_LOGITS", 1)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return save_model(tmp_path_factory.mktemp("model"), "qwen2.5", torch.bfloat16, intermediate_size=144)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_nf4_has_the_bytes_of_bitsandbytes(dtype):
    values = torch.randn(1 << 20, generator=torch.Generator().manual_seed(0)).to(dtype)
    values[:64] = 0
    codes, scales = bitsandbytes_operators().quantize_4bit(values, 64, "nf4", torch.uint8)
    blocks = quantize(values.float().numpy(), "NF4")
    assert np.array_equal(blocks["codes"].ravel(), codes.ravel()) and np.array_equal(blocks["scale"], scales)


@pytest.mark.parametrize(("dtype", "error"), [("NF4", 0.1), ("INT6", 0.028), ("INT8", 0.007)])
@pytest.mark.parametrize("width", [256, 203])
def test_a_slice_for_tensor_parallelism_has_the_values_of_the_whole_matrix(dtype, error, width):
    torch.manual_seed(0)
    original, held = torch.randn(150, width), ParameterSlice((150, width), (3, 70), (140, 100))
    source = quantized_cache.quantized(in_memory(original), dtype)
    whole = torch.from_numpy(source.floats(range(150)))
    assert error / 2 < (whole - original).std() < error
    matrix = QuantizedMatrix(dtype, source.pieces(), held, "cpu")
    assert torch.equal(matrix.product(torch.eye(100)).T, held.of(whole))
    assert torch.equal(matrix.input_gradient(torch.eye(140)), held.of(whole))


@pytest.mark.parametrize("width", [256, 203])
def test_six_bits_keep_the_column_that_a_massive_activation_multiplies(width):
    """As in SmolLM2-1.7B's layer 7, it has one huge weight, and others that are smaller than a step of the rounding."""
    torch.manual_seed(0)
    original = torch.randn(150, width) / 10
    original[:, 70] /= 30
    original[5, 70] = 7.5
    errors = {}
    for dtype in ("INT6", "INT8"):
        source = quantized_cache.quantized(in_memory(original), dtype)
        matrix = QuantizedMatrix(dtype, source.pieces(), ParameterSlice((150, width), (0, 0), (150, width)), "cpu")
        errors[dtype] = (matrix.product(torch.eye(width)).T - original)[:, 70].abs()
    assert errors["INT6"][5] < 0.02
    assert errors["INT6"].median() < errors["INT8"].median() / 10


@pytest.mark.parametrize("width", [128, 203])
def test_the_bytes_of_six_bits_do_not_depend_on_how_a_matrix_is_read(monkeypatch, width):
    source = in_memory(torch.randn(300, width, generator=torch.Generator().manual_seed(0)))
    found = []
    for values in (1, 1 << 20):
        monkeypatch.setattr("sharding.pretrained.stored.PIECE_VALUES", values)
        found.append([one.tobytes() for one in source.rounded_pieces("INT6")])
    assert len(found[0]) > len(found[1]) and b"".join(found[0]) == b"".join(found[1])


def test_six_bits_hold_blocks_without_a_range_and_do_not_hide_what_is_not_finite():
    values = np.repeat(np.array([0, -3, 1, 1], np.float32), 64)
    values[[130, 200]] = np.inf, np.nan
    blocks = quantize(values, "INT6")
    with np.errstate(invalid="ignore"):
        found = to_floats(blocks, "INT6")
    assert np.array_equal(found[:128], values[:128]) and not np.isfinite(found[[130, 200]]).any()


@pytest.mark.parametrize(("frozen", "error"), [("bf16", 1e-5), ("int8", 0.05), ("int6", 0.2), ("nf4", 1e-5)])
def test_loss_and_gradients_are_those_of_peft(folder, frozen, error):
    """peft has NF4 from bitsandbytes. For the other types, it has the original weights."""
    model = model_config(folder, frozen=frozen, **LORA)
    ours, theirs = whole_model(model, 0), trainable(model, 0)
    losses = ours(IDS[:, :-1], None, IDS[:, 1:]), theirs(input_ids=IDS, labels=IDS).loss
    sum(losses).backward()
    assert losses[0].item() == pytest.approx(losses[1].item(), abs=error)
    expected = {name.replace(".default", ""): one.grad for name, one in theirs.named_parameters()}
    pairs = [(one.grad, expected[hub_name(name)]) for name, one in ours.named_parameters() if "lora_B" in name]
    assert max((one - other).norm() / other.norm() for one, other in pairs) < error
    up = frozen_layers(ours)["layers.0.ffn.up.weight"]
    assert up.frozen.nbytes + up.weight.nbytes == 144 * 32 * frozen_sizes.BYTES_PER_PARAMETER[frozen]


@pytest.mark.parametrize(
    "options",
    [
        {"bnb_4bit_quant_type": "fp4"},
        {"bnb_4bit_use_double_quant": True, "bnb_4bit_quant_storage": torch.bfloat16},
        {"llm_int8_skip_modules": ["down_proj"]},  # and so the head has 4 bits
    ],
)
def test_a_model_that_is_published_in_4_bits_loads_as_it_is(folder, tmp_path, options):
    theirs = their_model(folder, {"bnb_4bit_quant_type": "nf4"} | options)
    theirs.save_pretrained(tmp_path, max_shard_size="10KB")
    ours = whole_model(model_config(str(tmp_path), **LORA), 0)
    assert (ours(IDS) - theirs(IDS).logits).abs().max() < 1e-4


def attested(model):
    values = InitialValues(model, 0)
    build_stage(model, whole_stage(model), 0, values=values)
    return values.frozen_hash()


def test_weights_are_quantised_once_and_again_if_the_cache_is_damaged(folder, tmp_path, monkeypatch):
    written, write = [], quantized_cache._write
    monkeypatch.setattr(quantized_cache, "cache_folder", lambda: tmp_path)
    monkeypatch.setattr(quantized_cache, "SETTLED_S", -1)
    monkeypatch.setattr(quantized_cache, "_write", lambda one, entry: (written.append(entry.path), write(one, entry)))
    model = model_config(folder, frozen="nf4", **LORA)
    first = attested(model)
    assert attested(dataclasses.replace(model, dtype="bf16")) == first and len(written) == 14
    written[0].write_bytes(bytes(8) + written[0].read_bytes()[8:])
    os.truncate(written[1], 100)
    next(tmp_path.glob("*.note")).write_bytes(bytes(20))
    assert attested(model) == first and written[14:] == written[:2]
    assert attested(dataclasses.replace(model, frozen="int8")) != first
    os.utime(written[0], (0, 0))
    quantized_cache.delete_unused()
    assert [one.exists() for one in written[:2]] == [False, True]


def test_bitsandbytes_cannot_import_the_package_that_downloads_kernels(monkeypatch):
    tried, installed = [], types.ModuleType("kernels")

    def import_module(name):
        with pytest.raises(ImportError):
            __import__("kernels")
        tried.append(name)

    monkeypatch.setitem(sys.modules, "kernels", installed)
    monkeypatch.setattr("sharding.parallel.frozen.importlib", types.SimpleNamespace(import_module=import_module))
    bitsandbytes_operators.__wrapped__()
    assert tried == ["bitsandbytes"] and sys.modules["kernels"] is installed


@pytest.mark.slow
def test_bitsandbytes_downloads_no_kernel_for_a_macs_gpu_later(monkeypatch):
    bitsandbytes_operators()
    apple = pytest.importorskip("bitsandbytes.backends.mps.ops")  # which it imports by itself only on a Mac
    monkeypatch.setattr(apple, "_kernel_load_failed", False)  # as from macOS 26 on
    downloads = []
    installed = types.SimpleNamespace(get_kernel=lambda name, **options: downloads.append(name))
    monkeypatch.setitem(sys.modules, "kernels", installed)
    bitsandbytes_operators.__wrapped__()
    assert apple._get_kernel() is None and not downloads


@pytest.mark.usefixtures("one_rank")
def test_a_shard_that_trains_answers_with_its_own_matrices(folder, monkeypatch):
    model, prompts = model_config(folder, frozen="nf4", **LORA), IDS.tolist()
    expected = plain_answers(model, prompts, 4)
    copies = CommitCopies(StageEngine(EngineSpec(model=model, stage=whole_stage(model), local=CPU)), {})
    monkeypatch.setattr(QuantizedMatrix, "__init__", None)
    copies.keep([0])
    assert answers([copies], prompts, 4) == expected
