"""The settings that users have written for a release keep their values and their meaning."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from orchestrator.cli.main import main
from orchestrator.config.checks import check_not_emulated
from orchestrator.config.loading import as_dict, load
from orchestrator.config.run_config import ConfigError
from orchestrator.migrations.setting_names import NEW_NAMES, RETIRED
from orchestrator.run.participants.run_settings import flat
from tests.releases.conftest import only


def test_all_settings_of_a_release_load_with_their_values(release: Path) -> None:
    then = dict(flat(yaml.safe_load((release / "defaults.yaml").read_text())))
    loaded = dict(flat(as_dict(load("defaults.yaml"))))
    for key in then.keys() - RETIRED.keys():
        value = None if then[key] == -1 and key.startswith("checkpoint.") else then[key]
        assert loaded[NEW_NAMES.get(key, key)] == value, key


@only("0275dc1")
def test_one_warning_has_all_new_names_and_the_codec(release: Path, capsys) -> None:
    assert main(["simulate", "--config", "defaults.yaml", "--dry-run"]) == 0
    out, err = capsys.readouterr()
    assert len(NEW_NAMES) == 25 and err.count("\n") == 1
    assert all(f"{old} -> {new}" in err for old, new in NEW_NAMES.items())
    assert "codec.name=dense" in err and yaml.safe_load(out)["codec"]["name"] == "dense"
    assert load("defaults.yaml", ["codec.name=quantized"]).codec.name == "quantized"
    check_not_emulated(load("quickstart.yaml"))


@only("0275dc1")
def test_a_checkpoint_of_format_1_means_dense_also_with_new_names(release: Path, capsys) -> None:
    assert main(["simulate", "--dry-run", "mesh.profile=wan", "checkpoint.resume=checkpoints"]) == 0
    out, err = capsys.readouterr()
    assert yaml.safe_load(out)["codec"]["name"] == "dense" and not err
    assert main(["simulate", "--dry-run", "mesh.profile=wan", "checkpoint.resume=elsewhere"]) == 0
    out, err = capsys.readouterr()
    assert yaml.safe_load(out)["codec"]["name"] == "quantized" and not err


def test_the_command_line_overrides_the_file_under_either_name(tmp_path: Path) -> None:
    path = tmp_path / "run.yaml"
    for in_file, argument in (("sequence", "seq_len"), ("seq_len", "sequence")):
        path.write_text(f"train: {{{in_file}: 16}}")
        assert load(str(path), [f"train.{argument}=64"]).train.seq_len == 64
    assert load(None, ["train.sequence=64", "train.seq_len=64"]).train.seq_len == 64
    with pytest.raises(ConfigError, match=r"^The command line has train.sequence=8 and train.seq_len=64, two names of"):
        load(None, ["train.sequence=8", "train.seq_len=64"])


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("checkpoint.resume_commit=-1", "checkpoint.resume_commit="),
        ("checkpoint.resume_history=2", "checkpoint.resume_timeline="),
        ("optimizer.clip=-1", "optimizer.max_grad_norm=0"),
        ("layout.max_model_share=2", "layout.max_model_share=1"),
        ("train.validation_microbatches=0", "train.validate_every=0"),
        ("data.vocab_size=256", "data.vocab_size=257"),
        ("train.seed=-20260101120000", "train.seed=-20260101120000"),
        ("model.ffn=${model.width}", "model.intermediate_size=128"),
        ("mesh={host: 0.0.0.0}", "mesh.listen=0.0.0.0"),
    ],
)
def test_an_old_value_keeps_its_meaning(old: str, new: str) -> None:
    assert load(None, ["model.layers=8", old]) == load(None, ["codec.name=dense", new])
