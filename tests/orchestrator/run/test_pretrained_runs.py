"""Tickets, invitations and resumes of runs from a pretrained model."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from orchestrator.config.invitation import RunData
from orchestrator.config.loading import as_yaml, config_hash, load
from orchestrator.config.paths import with_absolute_paths
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.participants.run_settings import shared_settings
from orchestrator.run.preparation.resolve import resolve_config
from orchestrator.tickets.invitations import write_invitation
from orchestrator.tickets.joining.ticket_config import joining_config, prepare, with_corpus_if_there
from tests.orchestrator.cli.joining.test_failures import ticket
from tests.orchestrator.run.checkpoints.test_changed_settings import save
from tests.sharding.pretrained.models import save_model

pytestmark = pytest.mark.slow
COMMIT = "c0" * 20
RUN = ["layout.stages=2", "layout.replicas=1", "layout.max_model_share=1", "train.seq_len=16", "data.tokenizer=bytes"]
LORA = "model.lora_rank=2"
MATRICES = "v_proj,q_proj,k_proj,o_proj,gate_proj,up_proj,down_proj"


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    return save_model(tmp_path_factory.mktemp("model"), "qwen3")


@pytest.fixture
def run(saved, tmp_path, monkeypatch):
    """Returns the config of a run from the folder `model`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    shutil.copytree(saved, "model")
    Path("text.txt").write_text("".join(f"{number:07d}\n" for number in range(300)))
    first = [*RUN, "run_id=a-run", "data.source=text.txt", f"model.pretrained={tmp_path / 'model'}"]
    return lambda *settings: resolve_config(with_absolute_paths(load(None, [*first, *settings])))


def ticket_of(config, **changes):
    data = RunData(config.data.fingerprint, config.model.vocab_size, config.data.tokenizer_hash)
    return replace(ticket(Path.cwd()), settings=shared_settings(as_yaml(config)) | changes, data=data)


def guest(given, *settings):
    return resolve_config(
        with_corpus_if_there(joining_config(given, prepare(given), settings), PlainConsole(quiet=True))
    )


def test_a_ticket_has_no_folder_and_its_guest_has_the_settings_of_the_run_with_or_without_a_copy(run, tmp_path):
    owner = run(LORA)
    given = ticket_of(owner)
    assert str(tmp_path) not in str(given.settings)
    shutil.move("model", "copy")
    without, with_copy = guest(given), guest(given, "model.pretrained=copy")
    assert (without.model.pretrained, with_copy.model.pretrained) == ("", str(tmp_path / "copy"))
    assert config_hash(without) == config_hash(with_copy) == config_hash(owner)
    with pytest.raises(ConfigError, match="is neither a folder of this machine nor a name on the Hub"):
        guest(given, "model.pretrained=./typo")
    with pytest.raises(ConfigError, match="is decided by the run"):
        guest(given, "model.lora_rank=2")
    with pytest.raises(ConfigError, match=r"Unknown setting model\.pretrained_hash"):
        guest(given, "model.pretrained_hash=abc")


def test_a_ticket_names_a_model_of_the_hub_and_never_a_path(run, tmp_path):
    owner = run(LORA)
    owner = replace(owner, model=replace(owner.model, pretrained="owner/tiny", revision=COMMIT))
    assert guest(ticket_of(owner)).model == owner.model
    Path("owner/tiny").mkdir(parents=True)
    assert guest(ticket_of(owner)).model.pretrained == ""
    wrong = [{"model.pretrained": path} for path in (str(tmp_path / "model"), "~/model", "../model", "a/../model")]
    for changes in (*wrong, {"model.revision": "../x"}, {"model.pretrained_hash": ""}, {"model.max_positions": 0}):
        with pytest.raises(ConfigError, match="No honest one does"):
            guest(ticket_of(owner, **changes))


def test_a_site_of_an_invitation_has_the_model_elsewhere_or_nowhere(run, tmp_path):
    owner = run(LORA)
    write_invitation(owner, tmp_path / "invitation", ["127.0.0.1:7001", "127.0.0.1:7002"])
    assert str(tmp_path) not in Path("invitation/roster.json").read_text()
    shutil.move("model", "copy")
    for place in (["model.pretrained=copy"], ["model.pretrained=''"], []):
        assert config_hash(run(LORA, "mesh.invitation_dir=invitation", *place)) == config_hash(owner)


def resumed(run, *settings):
    told = []
    resolve_checkpoint(run("checkpoint.resume=store", *settings), told.append)
    return [event.sentence for event in told[1:]]


def test_adapters_are_resumed_only_with_their_shapes_and_their_frozen_weights(run):
    first = resolve_checkpoint(run(LORA, "checkpoint.url=store"))
    save(replace(first, model=replace(first.model, pretrained="owner/tiny", revision=COMMIT)), 5)
    shutil.copytree("model", "copy")
    assert resumed(run, LORA, "model.pretrained=copy", f"model.lora_targets=[{MATRICES}]") == []
    (alpha,) = resumed(run, LORA, "model.lora_alpha=16")
    assert "what the adapters have learnt is multiplied by 4 at once" in alpha
    assert "sees positions otherwise" in resumed(run, LORA, "model.rope_scaling=linear")[0]
    for setting in ("model.lora_rank=0", "model.lora_rank=4", "model.lora_targets=[q_proj]"):
        with pytest.raises(ConfigError, match=f"was written with {setting.partition('=')[0]}="):
            resumed(run, LORA, setting)
    save_model("other", "qwen3", torch.bfloat16)
    with pytest.raises(ConfigError, match=f"other weights .* model.pretrained=owner/tiny model.revision={COMMIT}"):
        resumed(run, LORA, "model.pretrained=other")


def test_a_full_fine_tuning_is_resumed_without_its_source_but_not_as_another_kind_of_model(run, tmp_path):
    first = resolve_checkpoint(run("checkpoint.url=store"))
    save(first, 5)
    save_model("family", "llama 3", num_key_value_heads=1)
    save_model("head_dim", "qwen3", head_dim=12)
    for name in ("family", "head_dim"):
        with pytest.raises(ConfigError, match=f"was written with model.{name}="):
            resumed(run, f"model.pretrained={name}")
    shutil.rmtree("model")
    assert resumed(run) == [] and run("checkpoint.resume=store").model == first.model
    with pytest.raises(ConfigError, match="is neither a folder"):
        resumed(run, f"model.pretrained={tmp_path / 'another'}")
