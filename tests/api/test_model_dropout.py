"""The rates in transformers' configs take effect, whatever the layout, and a stored run stays without them."""

import dataclasses
import json
import shutil
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F  # noqa: N812
import yaml

import tessera
from benchmarks.families.tiny_models import tiny_config
from checkpoint.format.manifest import parse_manifest
from orchestrator.artifacts.saved import saved_settings
from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.run.preparation.continued_config import load_for
from sharding.generic.library import quietly
from sharding.model.interface import PassContext
from sharding.model.keyed_draws import keyed_draws
from sharding.model.row_keys import RowKeys
from sharding.model.stage import whole_model
from tests.api.projects import TINY, project  # noqa: F401 (a fixture)
from tests.sharding.parallel.test_tensor_parallel import MODEL, error, in_one_process, on_ranks

pytestmark = pytest.mark.usefixtures("project")
RUN = {key: value for key, value in TINY.items() if key != "model"}
OFF = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
KEYS = RowKeys("0 0", range(4))


def write_config(family, **rates):
    with quietly():
        tiny_config(family, num_hidden_layers=2, **rates).to_json_file("config.json")


def test_the_numbers_have_the_distributions_that_were_asked_for():
    ones = torch.ones(4, 256, 64)
    with keyed_draws(KEYS, 256):
        first, second, normal = F.dropout(ones, 0.2), F.dropout(ones, 0.2), torch.randn_like(ones)
        uniform = torch.empty_like(ones).uniform_(2, 4)
    assert first.unique().tolist() == [0, 1.25] and float(first.mean()) == pytest.approx(1, abs=0.01)
    assert float((first * second).mean()) == pytest.approx(1, abs=0.02)
    for values in (first.flatten(0, 1).T, first.transpose(0, 1).flatten(1), first.flatten(1)):
        assert (torch.corrcoef(values) - torch.eye(len(values))).abs().mean() < 0.06
    assert (float(normal.mean()), float(normal.std())) == pytest.approx((0, 1), abs=0.02)
    assert (float(uniform.min()), float(uniform.mean()), float(uniform.max())) == pytest.approx((2, 3, 4), abs=0.01)


def test_attention_drops_probabilities_and_keeps_their_expected_values():
    q, k, v = torch.randn(3, 1, 2, 6, 4, generator=torch.Generator().manual_seed(0)).expand(3, 400, 2, 6, 4)
    with keyed_draws(RowKeys("0 0", range(400)), 6):
        found = F.scaled_dot_product_attention(q, k, v, dropout_p=0.25, is_causal=True)
    assert float((found[:, :, 0] == 0).float().mean()) == pytest.approx(0.25, abs=0.04)  # the first token sees one
    torch.testing.assert_close(
        found.mean(0), F.scaled_dot_product_attention(q, k, v, is_causal=True)[0], atol=0.15, rtol=0
    )


def test_the_built_in_attention_keeps_documents_apart_with_dropout():
    model = whole_model(dataclasses.replace(MODEL, dropout=True, attention_dropout=0.5), 0)
    ids = torch.arange(16).view(2, 8) % MODEL.vocab_size
    keys = RowKeys("0 0", range(2))
    positions = torch.tensor([[0, 1, 2, 0, 1, 2, 3, 4], list(range(8))])
    packed = PassContext(positions=positions, lengths=((3, 5), (8,)), keys=keys)
    plain = model(ids, context=PassContext(keys=keys))
    torch.testing.assert_close(model(ids, context=packed)[1], plain[1])
    other_start = torch.cat([ids[:, :3].flip(1), ids[:, 3:]], 1)
    torch.testing.assert_close(model(other_start, context=packed)[0, 3:], model(ids, context=packed)[0, 3:])
    assert not torch.allclose(plain, model(ids))


@pytest.mark.parametrize("splits_tokens", [False, True])
def test_tensor_parallel_ranks_drop_what_one_process_does(monkeypatch, splits_tokens):
    model = dataclasses.replace(MODEL, dropout=True, attention_dropout=0.5)
    context = PassContext(keys=RowKeys("0 0", range(2)))
    expected = in_one_process(model, context)
    for found in on_ranks(model, (2.0, 1.0), monkeypatch, sequence_parallel=splits_tokens, context=context):
        assert error(found, expected) < 1e-5 < error(found, in_one_process(model))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "rates"),
    [
        *(("gpt2", OFF | {name: 0.5}) for name in OFF),
        ("mixtral", {"router_jitter_noise": 0.5}),
        ("opt", {"layerdrop": 0.5, "dropout": 0.0}),
        ("bloom", {"attention_dropout": 0.5}),
    ],
    ids=str,
)
def test_each_rate_changes_a_training_pass_and_no_other(family, rates):
    write_config(family, **rates)
    config = load(
        None, ["model.config=config.json", "model.vocab_size=256", "layout.stages=1", "train.seq_len=16"]
    ).model
    model = whole_model(config, 0)
    without = whole_model(dataclasses.replace(config, dropout=False), 0)
    ids = torch.arange(32).view(4, 8)
    trained = model(ids, context=PassContext(keys=KEYS))
    assert not torch.allclose(trained, model(ids), atol=1e-6, rtol=0)
    assert torch.equal(model(ids), without(ids, context=PassContext(keys=KEYS)))
    torch.testing.assert_close(model(ids[3:, :5], context=PassContext(keys=KEYS.of_row(3))), trained[3:, :5])


@pytest.mark.slow
@pytest.mark.parametrize("source", ["model.config=config.json", "model.pretrained=llama"])
def test_a_mesh_with_a_kill_has_the_losses_of_one_process_with_other_microbatches(source):
    write_config("gpt2", resid_pdrop=0.5)
    if "pretrained" in source:
        tessera.testing.simulate(TINY, ["checkpoint.url=first"])
        assert main(["export", "first", "llama"]) == 0
        path = Path("llama/config.json")
        path.write_text(json.dumps(json.loads(path.read_text()) | {"attention_dropout": 0.5}))
    settings = [source, "train.steps=4", "codec.name=dense", "optimizer.lr=0.003"]
    whole = tessera.testing.reference(RUN, [*settings, "checkpoint.url="])
    without = tessera.testing.reference(RUN, [*settings, "checkpoint.url=", "model.dropout=false"])
    settings += ["train.microbatch_size=1", "train.num_microbatches=2", "local.activation_checkpointing=true"]
    settings += ["layout.stages=2", "layout.replicas=2", "layout.max_model_share=1", "consensus.check_share=1"]
    mesh = tessera.testing.simulate(RUN, settings, faults=["kill stage-1/0 at step 2"])
    assert mesh.losses == pytest.approx(whole.losses, rel=1e-5)
    assert whole.losses != pytest.approx(without.losses, rel=1e-4)
    assert bool(mesh.report["config"]["model"]["architecture"]) == ("config" in source)
    assert load_for("simulate", None, ["checkpoint.resume=store", "train.steps=9"]).model.dropout


@pytest.mark.slow
def test_a_checkpoint_from_before_dropout_resumes_without_it(monkeypatch):
    write_config("gpt2", resid_pdrop=0.5)
    tessera.testing.simulate(RUN, ["model.config=config.json"])
    parsed = saved_settings._parsed
    monkeypatch.setattr(saved_settings, "_parsed", lambda text: parsed(text.replace("\n  dropout: true", "")))
    for named in ([], ["model.config=config.json"]):
        assert not load_for("simulate", None, [*named, "checkpoint.resume=store", "train.steps=9"]).model.has_dropout


@pytest.mark.slow
def test_the_repeated_command_of_an_earlier_release_stays_without_dropout():
    write_config("gpt2", resid_pdrop=0.5)
    command = ["model.config=config.json", "train.steps=9", "checkpoint.interval=3", "checkpoint.keep_last=9"]
    whole = tessera.testing.simulate(RUN, [*command, "model.dropout=false"])

    def stop_after(commit):
        for folder in Path("store").glob("t*-c*"):
            if int(folder.name.partition("-c")[2]) > commit:
                shutil.rmtree(folder)
        assert list(Path("store").glob(f"t*-c{commit:010}"))

    stop_after(3)
    assert load_for("simulate", None, command, layers=[RUN]).model.dropout, "that run had turned it off itself"
    for path in Path("store").glob("t*/manifest.json"):
        manifest = parse_manifest(path.read_bytes())
        saved = yaml.safe_load(manifest.config)
        del saved["model"]["dropout"], saved["checkpoint"]["from_model"]
        path.write_bytes(dataclasses.replace(manifest, config=yaml.safe_dump(saved)).to_bytes())
    assert tessera.testing.simulate(RUN, command).losses == whole.losses[3:]
    stop_after(6)
    assert not load_for("simulate", None, command, layers=[RUN]).model.dropout, "also after this release has saved"
