"""What follows from `model.config`: the model, its tokenizer and vocabulary, and what is refused."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch
import transformers

from benchmarks.families.chain import Chain, answer
from benchmarks.families.tiny_models import tiny_config
from benchmarks.testbed.hub import COMMIT
from orchestrator.artifacts.export.generation import load_model
from orchestrator.config.loading import as_settings, as_yaml, config_hash, load
from orchestrator.config.paths import with_absolute_paths
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.installation.run_configs import EXPERTS_CLUSTER, RUN_CONFIGS
from orchestrator.inference.serving.served_config import served_config
from orchestrator.planning.planner import make_plan
from orchestrator.run.participants.run_settings import shared_settings
from orchestrator.run.preparation.new_model import vocabulary_lines
from orchestrator.run.preparation.resolve import resolve_data
from sharding.generic.library import quietly
from sharding.local_config import LocalConfig
from sharding.model.sampling import GREEDY
from sharding.model.stage import whole_model
from sharding.plan.flops import active_parameters, forward_flops
from sharding.plan.memory import Microbatches, largest_block_bytes
from sharding.plan.partition import whole_stage
from sharding.plan.presets import parameter_count
from tests.api.plain_training import write_text
from tests.orchestrator.data.chat.models import model_folder
from tests.sharding.generic.conftest import in_own_folder  # noqa: F401 (a fixture)
from tests.sharding.pretrained.conftest import server  # noqa: F401 (a fixture)
from tests.sharding.support.engines import one_rank  # noqa: F401 (a fixture)

pytestmark = pytest.mark.slow
SHORT = {"model_type": "gemma3_text", "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2, "head_dim": 4}
RUN = ["data.source=text.txt", "layout.stages=2", "layout.max_model_share=1", "train.seq_len=16", "local.device=cpu"]


def loaded(*settings, content=SHORT):
    write_text(Path())
    Path("config.json").write_text(json.dumps(content))
    return load(None, ["model.config=config.json", *RUN, *settings])


@pytest.fixture
def saved():
    """A model's folder with a tokenizer, and with weights that nobody may read."""
    folder = Path("published").absolute()
    model_folder(folder)
    (folder / "config.json").write_text(json.dumps(SHORT | {"vocab_size": 400}))
    (folder / "model.safetensors").write_text("no weights")
    return folder


def test_without_a_vocabulary_in_the_file_the_tokenizer_decides_and_no_byte_is_padding():
    model = resolve_data(loaded()).model
    assert model.vocab_size == model.generic.config["vocab_size"] == model.generic.tables[0].shape[0] == 256
    assert model.pad_token_id == -1 and not model.tie_embeddings and not model.is_pretrained
    assert whole_model(model, 0).embedding.weight.any(1).all()


def test_the_vocabulary_of_the_file_stays_unless_the_user_names_another():
    content = SHORT | {"vocab_size": 600}
    config = resolve_data(loaded(content=content))
    assert config.model.vocab_size == 600
    assert "model.vocab_size=0" in next(vocabulary_lines(config, 256))
    assert resolve_data(loaded("model.vocab_size=0", content=content)).model.vocab_size == 256
    with pytest.raises(ConfigError, match="has 256 ids, and the model 200"):
        resolve_data(loaded("model.vocab_size=200", content=content))


def test_a_folder_and_the_hub_bring_their_tokenizer_and_no_weights(saved, server):  # noqa: F811
    write_text(Path())
    of_folder = resolve_data(load(None, [f"model.config={saved}", *RUN]))
    of_hub = resolve_data(load(None, ["model.config=owner/tiny", *RUN]))
    assert (of_folder.data.tokenizer, of_folder.model.vocab_size, of_folder.model.pad_token_id) == (str(saved), 400, -1)
    assert (of_hub.data.tokenizer, of_hub.data.tokenizer_revision) == ("owner/tiny", COMMIT)
    assert config_hash(of_hub) == config_hash(of_folder)
    assert not any("safetensors" in name for name in server.downloads)
    assert load(None, [f"model.config={saved}", *RUN, "data.tokenizer=bpe"]).data.tokenizer == "bpe"


def test_a_model_that_takes_images_becomes_its_text_model():
    with quietly():
        content = json.loads(tiny_config("gemma3", num_hidden_layers=2).to_json_string())
    content |= {"architectures": ["Gemma3ForConditionalGeneration"], "quantization_config": {"quant_method": "fp8"}}
    found = loaded(content=content).model.generic
    assert found.class_name == "Gemma3ForCausalLM" and not found.has_towers
    assert not {"vision_config", "quantization_config"} & found.config.keys()


def test_a_ticket_needs_no_file_and_names_none_and_printed_settings_give_the_same_run():
    asked = loaded()
    assert load(layers=[as_settings(asked)]) == asked
    config = resolve_data(with_absolute_paths(asked))
    ticket = shared_settings(as_yaml(config, for_sharing=True))
    Path("config.json").unlink()
    assert "config.json" not in str(ticket)
    assert load(stored=[ticket]).model.architecture == config.model.architecture
    assert config_hash(load(stored=[ticket | {"data.fingerprint": config.data.fingerprint}])) == config_hash(config)


@pytest.mark.usefixtures("one_rank")
def test_checkpoints_are_served_without_the_file_also_with_ids_that_the_tokenizer_lacks():
    config = resolve_data(loaded("local.zero_stage=0", content=SHORT | {"vocab_size": 600}))
    chain = Chain(config)
    saved_model = chain.saved(Path("kept"))
    Path("config.json").unlink()
    assert served_config("kept").model.architecture == config.model.architecture
    written = list(load_model(saved_model).tokens([70, 71], 8, GREEDY))
    known = [token for token in written if token < 256]
    assert 0 < len(known) < len(written)
    assert saved_model.tokenizer.tokenizer.decode(written) == bytes(known).decode("utf-8", "replace")
    assert len(answer(chain.serving(), [70, 71], 2)) == 2


@pytest.mark.parametrize(
    ("setting", "sentence"),
    [
        ("local.tensor_parallel=2 local.sequence_parallel=true", "Gemma3ForCausalLM needs whole sequences"),
        ("model.pretrained=owner/model", "both say what the model is"),
        ("model.block=mine", "both say what the model is"),
        ("model.num_layers=4", "change the config.json"),
        ("model.rope_theta=5", "change it there"),
        ("model.lora_rank=4", "needs model.pretrained"),
        ("model.config=other.json", "other.json is no file or folder"),
        ("model.config=text.txt", "cannot be read"),
        ("model.config=empty", "has no config.json"),
    ],
)
def test_a_setting_that_does_not_fit_is_refused(setting, sentence):
    Path("empty").mkdir()
    with pytest.raises(ConfigError, match=sentence):
        loaded(*setting.split())


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        ({"model_type": "unheard_of"}, "does not know its type"),
        ({"model_type": "t5"}, "no causal language model"),
        ({"hidden_size": "wide"}, "transformers refuses its values"),
        ({"model_type": "mamba", "head_dim": None}, "those of MambaForCausalLM do not"),
    ],
)
def test_a_config_that_cannot_be_trained_is_refused_in_one_sentence(changes, sentence):
    with pytest.raises(ConfigError, match=sentence) as refusal:
        loaded("model.mask_documents=true", content=SHORT | changes)
    assert "\n" not in str(refusal.value)


def test_a_tensor_that_transformers_would_leave_without_values_is_refused_with_its_module(monkeypatch):
    monkeypatch.setattr(transformers.Gemma3PreTrainedModel, "_init_weights", lambda model, module: None)
    with pytest.raises(ConfigError, match="no initial values for weight of Gemma3TextScaledWordEmbedding"):
        loaded(content=SHORT | {"intermediate_size": 24})


def test_the_shipped_mixture_has_a_plan_that_counts_active_parameters_for_time_and_all_for_memory():
    config = load(str(RUN_CONFIGS / "experts_30b.yaml"))
    model = config.model
    assert parameter_count(model) == pytest.approx(30.5e9, rel=0.005)
    layer = 2048 * (2 * 4096 + 2 * 512 + 128) + 8 * 3 * 2048 * 768  # attention, the router and eight experts
    head = 151_936 * 2048
    assert active_parameters(model) == 48 * layer + 2 * head
    assert forward_flops(model, whole_stage(model), 1) == pytest.approx(2 * (48 * layer + head), rel=0.001)
    plan = make_plan(config, str(EXPERTS_CLUSTER), 0)
    assert min(box.card_bytes for box in plan.best.boxes) > 18 * parameter_count(model) / 32


def test_the_plan_counts_what_document_masks_keep():
    wide = SHORT | {"num_attention_heads": 8, "num_key_value_heads": 2, "max_position_embeddings": 1024}
    plain = loaded(content=wide | {"layer_types": ["full_attention"] * 2, "vocab_size": 256}).model
    masked = replace(plain, mask_documents=True, separator_id=0)
    ids = torch.ones(1, 128, dtype=torch.int64)
    ids[0, 50] = 0

    def kept(model):
        stage = whole_model(model, 0)
        tensors = []
        with torch.autograd.graph.saved_tensors_hooks(tensors.append, lambda _: ids):
            stage.hidden(ids, None, stage.context_of(ids.numpy()))
        return sum(storage.nbytes() for storage in {tensor.untyped_storage() for tensor in tensors})

    def planned(model):
        return 2 * 128 * largest_block_bytes(model, whole_stage(model), LocalConfig(), Microbatches(1, 128, 1), 4)

    assert planned(masked) - planned(plain) == pytest.approx(kept(masked) - kept(plain), rel=0.1)
    assert kept(masked) > kept(plain)
