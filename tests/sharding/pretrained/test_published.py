"""Models in FP8, MXFP4 and compressed-tensors, which their libraries have written, compared with transformers."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from benchmarks.large.published_models import WRITERS, publish, widened_by_transformers
from orchestrator.artifacts.export.generation import load_pretrained
from orchestrator.cli.main import main
from orchestrator.config.run_config import ConfigError
from orchestrator.inference.serving.served_config import served_config
from orchestrator.run.preparation.pretrained_start import frozen_lines
from sharding.model.initial_values import InitialValues
from sharding.model.loading import frozen_layers
from sharding.model.sampling import GREEDY
from sharding.model.stage import build_stage, whole_model
from sharding.parallel.frozen import QuantizedMatrix
from sharding.parallel.slices import ParameterSlice
from sharding.plan import frozen_sizes
from sharding.plan.partition import partition, whole_stage
from sharding.pretrained import stored
from sharding.pretrained.formats import quantization_settings
from sharding.pretrained.hub import PretrainedError
from sharding.pretrained.model_tensors import ModelTensors
from sharding.pretrained.published import published_tensor
from sharding.pretrained.scaled_matrices import Grid
from sharding.pretrained.stage_tensors import StageBytes, file_header, held_types, stage_shapes
from sharding.pretrained.value_types import BYTE_VALUES
from tests.integration.tuning import LORA, in_one_process, losses, resolved, trained
from tests.orchestrator.artifacts.export.runs import loaded
from tests.orchestrator.data.chat.models import model_folder
from tests.sharding.generation.pipeline import answers, serving_engines
from tests.sharding.generic.conftest import in_own_folder  # noqa: F401 (a fixture)
from tests.sharding.generic.models import write_model
from tests.sharding.pretrained.models import save_model
from tests.sharding.support.engines import one_rank  # noqa: F401 (a fixture)

pytestmark = pytest.mark.slow
IDS = torch.arange(26).view(2, 13) * 7
SIZES = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 3, "num_key_value_heads": 4}
FACTS = ("data.source=example:facts", "train.microbatch_size=1", "train.validate_every=0", "layout.stages=3")


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(stored, "PIECE_VALUES", 5000)
    monkeypatch.setattr(frozen_sizes, "CPU_TILE", 1)


def published(name, family="", files=3, **sizes):
    """Write the model into the folder `base`."""
    if family or name == "mxfp4_experts":
        write_model(family or "gpt_oss", hidden_size=64, intermediate_size=96, **sizes)
    else:
        save_model("base", "smollm2", vocab_size=512, **SIZES | sizes)
    model_folder(Path("base"))
    return publish(Path("base").rename("original"), Path("base"), name, files)


def error(ours, theirs):
    return float((ours - theirs).abs().max() / theirs.abs().max())


@pytest.mark.parametrize(
    ("name", "family", "sizes"),
    [
        *((name, "", {}) for name in WRITERS),
        ("fp8_blocks_of_32", "qwen3_moe", {"moe_intermediate_size": 32, "head_dim": 16}),
        ("int8", "", {"hidden_size": 96, "intermediate_size": 72}),  # blocks span rows, or are widened
    ],
)
@torch.no_grad()
def test_the_logits_are_those_of_transformers_in_no_more_memory_than_is_estimated(name, family, sizes):
    folder = published(name, family, **sizes)
    model = resolved(*FACTS, *LORA).model
    ours = whole_model(model, 0)
    theirs = widened_by_transformers(folder)(IDS).logits
    assert error(ours(IDS), theirs) < 1e-4 < 1e-3 < error(loaded("original")(IDS).logits, theirs)
    if not sizes and name != "mxfp4_experts":
        matrices = [one.frozen for path, one in frozen_layers(ours).items() if path.startswith("layers.")]
        assert {one.nbytes / np.prod(one.shape) for one in matrices} == {model.published_bytes}
        in_files = [one for path in folder.glob("*.safetensors") for one in stored.stored_tensors(path).items()]
        ratio = sum(one.nbytes for one in matrices) / sum(one.nbytes for path, one in in_files if "_proj" in path)
        assert (ratio <= 1.2) == (name != "int4_groups_of_16")
        assert ("widened to fp32" in next(frozen_lines(model))) == (name == "int4_groups_of_16")


@pytest.mark.usefixtures("one_rank")
@pytest.mark.parametrize("name", ["fp8", "mxfp4_experts", "int4_zero_points", "int8"])
def test_three_stages_train_an_adapter_whose_exports_load_in_transformers(name):
    import peft

    folder = published(name)
    config = resolved(*FACTS, *LORA, "train.steps=2", "optimizer.lr=0.01", "checkpoint.url=kept")
    assert losses(trained(config)) == pytest.approx(losses(in_one_process(config)), abs=1e-4)
    assert main(["export", "kept", "merged"]) == main(["export", "kept", "adapter", "--adapter"]) == 0
    with torch.no_grad():
        base = widened_by_transformers(folder)
        untuned = base(IDS).logits
        tuned = peft.PeftModel.from_pretrained(base, "adapter")(IDS).logits
        assert error(loaded("merged", dtype=torch.float32)(IDS).logits, tuned) < 1e-4 < 1e-2 < error(untuned, tuned)
    assert "quantization_config" not in json.loads(Path("merged/config.json").read_text())


@pytest.mark.parametrize(
    ("name", "frozen"), [("int4_zero_points", "published"), ("mxfp4_experts", "published"), ("fp8", "int6")]
)
def test_a_joiner_who_gets_a_stage_from_a_replica_attests_the_same_weights(name, frozen):
    published(name)
    model = resolved(*FACTS, *LORA, f"model.frozen={frozen}").model
    stage = partition(model, 3)[1]
    shapes = stage_shapes(model, stage)
    sent = StageBytes(model, stage, ModelTensors(model).fetch(shapes))
    data = bytearray(sent.nbytes)
    for start in range(0, len(data), 9973):
        sent.read_into(start, memoryview(data)[start : start + 9973])
    Path("joiner").mkdir()
    Path("joiner/model.safetensors").write_bytes(file_header(shapes, sent.types) + data)
    hashes = set()
    for one in (model, replace(model, pretrained="joiner", pretrained_hash="")):
        build_stage(one, stage, 0, values=(values := InitialValues(one, 0)))
        hashes.add(values.frozen_hash())
    assert len(hashes) == 1 and set(sent.types) <= held_types(model)
    assert ("INT6" in sent.types) == (frozen == "int6")


@pytest.mark.parametrize("name", ["fp8", "mxfp4_experts"])
def test_it_is_served_as_transformers_continues_it(name):
    theirs, prompt = widened_by_transformers(published(name)), IDS[0].tolist()
    theirs.generation_config.eos_token_id = None
    expected = theirs.generate(IDS[:1], max_new_tokens=6, do_sample=False)[0, len(prompt) :].tolist()
    model = served_config("base", None, ["layout.stages=3"]).model
    assert model.frozen == "published" and answers(serving_engines(model, 3), [prompt], 6) == [expected]
    assert list(replace(load_pretrained("base"), end_ids=()).tokens(prompt, 6, GREEDY)) == expected


@torch.no_grad()
def test_a_full_fine_tuning_and_bf16_widen_it_and_another_model_has_no_published_form():
    expected = widened_by_transformers(published("int4"))(IDS).logits
    full = resolved(*FACTS).model
    assert error(whole_model(full, 0)(IDS), expected) < 1e-4 and "are widened" in next(frozen_lines(full))
    wide = build_stage(model := resolved(*FACTS, *LORA, "model.frozen=bf16").model, whole_stage(model), 0)
    assert frozen_layers(wide)["layers.0.ffn.up.weight"].frozen.nbytes == 2 * 128 * 256
    with pytest.raises(ConfigError, match="needs a model that is published in FP8"):
        resolved(*FACTS, *LORA, "model.pretrained=original", "model.frozen=published")


def matrix_of(tensors):
    save_file(tensors, "one.safetensors")
    return published_tensor(stored.stored_tensors(Path("one.safetensors")).get, "m.weight")


@pytest.mark.parametrize("exponents", [False, True])
def test_fp8_blocks_that_are_cut_off_at_the_edges_keep_their_scales_in_every_slice(exponents):
    """DeepSeek-V3 has a matrix of 576 rows in blocks of 128."""
    torch.manual_seed(0)
    codes, powers = (50 * torch.randn(192, 320)).to(torch.float8_e4m3fn), torch.randint(-9, 3, (2, 3))
    scales = (powers + 127).byte() if exponents else 2.0**powers
    source = matrix_of({"m.weight": codes, "m.weight_scale_inv": scales})
    expected = codes.float() * torch.kron(2.0**powers, torch.ones(128, 128))[:192, :320]
    held = ParameterSlice((192, 320), (100, 70), (90, 200))
    assert np.array_equal(source.floats(range(192)), expected)
    matrix = QuantizedMatrix(source.dtype, source.pieces(), held, "cpu")
    assert torch.equal(matrix.input_gradient(torch.eye(90)), held.of(expected))


def test_every_fp8_code_has_the_value_that_torch_gives_it():
    expected = torch.arange(256).byte().view(torch.float8_e4m3fn).float()
    assert np.array_equal(BYTE_VALUES["FP8"].ravel(), expected, equal_nan=True)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"m.weight_scale": None}, "no scales"),
        ({"m.weight_scale": torch.ones(8, 3)}, "3 scales for 128 values"),
        ({"m.weight_shape": torch.tensor([8, 100])}, "4 or 8 bits"),
        ({"m.weight_zero_point": torch.zeros(3, 1, dtype=torch.int32)}, "zero points"),
        ({"m.weight_g_idx": torch.zeros(128, dtype=torch.int32)}, "reordered"),
    ],
)
def test_parts_that_do_not_fit_together_are_named(change, reason):
    parts = {"m.weight_packed": torch.zeros(8, 16, dtype=torch.int32), "m.weight_scale": torch.ones(8, 1)}
    parts["m.weight_shape"] = torch.tensor([8, 128])
    assert matrix_of(parts).dtype == "INT4"
    with pytest.raises(PretrainedError, match=rf"m\.weight cannot be read: .*{reason}"):
        matrix_of({name: one for name, one in (parts | change).items() if one is not None})


def compressed(**weights):
    return {"quant_method": "compressed-tensors", "config_groups": {"all": {"weights": {"num_bits": 4} | weights}}}


@pytest.mark.parametrize(
    ("given", "named"),
    [
        ({"quant_method": "awq"}, "awq"),
        ({"quant_method": "fp8", "weight_block_size": [96, 96]}, "96 x 96"),
        (compressed(num_bits=3), "int3"),
        (compressed(type="float", strategy="tensor_group", group_size=16), "NVFP4"),
        (compressed(group_size=128, actorder="group"), "actorder"),
        (compressed() | {"transform_config": {"config_groups": {}}}, "rotations"),
        (compressed() | {"sparsity_config": {"format": "sparse-24-bitmask"}}, "sparse"),
    ],
)
def test_another_format_is_named_with_those_that_are_read(given, named):
    with pytest.raises(ValueError, match=f"{named}.*reads FP8.*base_model"):
        quantization_settings({"quantization_config": given})


def test_each_expert_has_a_row_of_scales_for_its_last_incomplete_block():
    rows, columns = Grid(outputs=3, inputs=1, rows=2, columns=1).cells(np.arange(9))
    assert (rows.tolist(), set(columns)) == ([0, 0, 1, 2, 2, 3, 4, 4, 5], {0})


@pytest.fixture
def saved():
    return published("int4_zero_points", hidden_size=256, intermediate_size=1024, num_hidden_layers=8)


def test_a_stage_fetches_only_its_own_codes_and_scales_from_the_hub(saved, server):
    local, remote = (resolved(*FACTS, *LORA, f"model.pretrained={one}").model for one in ("base", "owner/tiny"))
    server.sent_bytes = 0
    stage = partition(local, 8)[3]
    hashes = set()
    for model in (local, remote):
        build_stage(model, stage, 0, values=(values := InitialValues(model, 0)))
        hashes.add(values.frozen_hash())
    assert len(hashes) == 1 and 0 < server.sent_bytes < sum(map(len, server.files.values())) / 4


@pytest.mark.usefixtures("one_rank")
@pytest.mark.parametrize("method", ["fp8", "fbgemm_fp8"])
def test_scales_of_whole_matrices_are_read_and_those_of_activations_are_left_out(method):
    folder = published("fp8", files=1)
    tensors = load_file("original/model.safetensors")
    widened = dict(tensors)
    for name in [one for one in tensors if "_proj" in one]:
        scale = tensors[name].abs().max() / 448
        tensors |= {name: (tensors[name] / scale).to(torch.float8_e4m3fn), f"{name}_scale": scale}
        tensors[name.replace(".weight", ".input_scale")] = torch.tensor(3.0)
        widened[name] = tensors[name].float() * scale
    save_file(tensors | {"model.layers.0.self_attn.k_scale": torch.tensor(2.0)}, folder / "model.safetensors")
    save_file(widened, "original/model.safetensors", {"format": "pt"})
    config = json.loads((folder / "config.json").read_text()) | {"quantization_config": {"quant_method": method}}
    (folder / "config.json").write_text(json.dumps(config))
    config = resolved(*FACTS, *LORA, "train.steps=1", "checkpoint.url=kept")
    with torch.no_grad():
        assert error(whole_model(config.model, 0)(IDS), loaded("original")(IDS).logits) < 1e-4
    trained(config)
    assert main(["export", "kept", "merged"]) == 0
    assert load_file("merged/model.safetensors").keys() == widened.keys()
