"""Settings, modules and functions of release 0275dc1 work under their names of then."""

from __future__ import annotations

import importlib
import pkgutil
import runpy
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import yaml

from actors.shards.operations import split
from actors.steps.core.effects import ApplyUpdate
from actors.steps.core.setup import StepSetup
from actors.steps.core.step_state import HeldParameters
from checkpoint.compat.moved import MODULES, NAMES
from checkpoint.format.slices import TensorSlice
from checkpoint.reader import Reader
from orchestrator.cli.main import main
from orchestrator.compat.setting_names import NEW_NAMES
from orchestrator.config.checks import check_not_emulated
from orchestrator.config.loading import as_dict, load
from orchestrator.config.old_settings import renamed_arguments
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import DataConfig
from orchestrator.data.samples.source import CorpusTokens, FirstSample, OpenTokens
from orchestrator.data.samples.windows import plan_windows
from orchestrator.planning.machines.participants_file import GpuModel
from orchestrator.run.participants.run_settings import flat
from sharding.train_config import TrainConfig
from tests.releases.conftest import only


def test_all_settings_of_a_release_load_with_their_values_and_defaults(release: Path) -> None:
    then = dict(flat(yaml.safe_load((release / "defaults.yaml").read_text())))
    loaded, defaults = (dict(flat(as_dict(config))) for config in (load("defaults.yaml"), load()))
    for key, value in then.items():
        new = NEW_NAMES.get(key, key)
        assert loaded[new] == (None if value == -1 and key.startswith("checkpoint.") else value), key
        assert loaded[new] == defaults[new] or key == "mesh.host", "tickets leave defaults out"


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
    assert main(["simulate", "--dry-run", "checkpoint.resume=checkpoints"]) == 0
    out, err = capsys.readouterr()
    assert yaml.safe_load(out)["codec"]["name"] == "dense" and "checkpoint of format 1" in err
    assert main(["simulate", "--dry-run", "checkpoint.resume=elsewhere"]) == 0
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
    assert renamed_arguments(["model.width=64", "train.steps=2"])[0] == ["model.hidden_size=64", "train.steps=2"]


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


@only("0275dc1")
def test_a_program_that_reads_checkpoints_runs_with_warnings(release: Path) -> None:
    with pytest.warns(FutureWarning) as warned:
        from checkpoint.catalogue import State, catalogue
        from checkpoint.store import Store

        store = Store.open("checkpoints")
        (found,) = catalogue(store)
        reader = Reader(store, found.manifest, stages=[0])
        assert (found.state, found.id.history) == (State.GOOD, 0)
    assert "checkpoint.store.Store is now checkpoint.storage.store.Store." in [str(one.message) for one in warned]
    assert {one.filename for one in warned} == {__file__}
    name = next(name for name in reader.names() if name.startswith("model.embed"))
    ((piece, values),) = reader.read([TensorSlice(name, "float32", (256, 32), (0, 0), (256, 32))])
    assert piece.name == name and values.std() > 0


def test_every_old_name_and_entry_point_leads_somewhere(monkeypatch, capsys) -> None:
    for old in NAMES:
        module, _, name = old.rpartition(".")
        with pytest.warns(FutureWarning, match=f"{old} is now"):
            assert getattr(importlib.import_module(module), name) is pkgutil.resolve_name(NAMES[old])
    monkeypatch.setattr(sys, "argv", ["", "--help"])
    for old, new in MODULES.items():
        if hasattr(importlib.import_module(new), "main"):
            with pytest.warns(FutureWarning, match=new), pytest.raises(SystemExit, match="0"):
                runpy.run_module(old, run_name="__main__")
            assert "--seeds" in capsys.readouterr().out


def test_held_parameters_take_their_released_arguments_by_position() -> None:
    held = HeldParameters(3, "hash", None, True, True, False, False)
    assert (held.loading, held.restoring, held.data_ok) == (True, False, False)


@pytest.mark.slow
@pytest.mark.parametrize("module", ["actors.transport.links.rate", "orchestrator.doctor.network"])
def test_a_merged_module_is_found_by_the_first_import_of_a_process(module: str) -> None:
    name = {"actors": "RateMeter", "orchestrator": "check_route"}[module.partition(".")[0]]
    done = subprocess.run([sys.executable, "-c", f"from {module} import {name}"], capture_output=True, text=True)
    assert done.returncode == 0 and f"{module}.{name} is now {MODULES[module]}.{name}" in done.stderr


def test_a_former_module_of_sharding_is_found_by_the_first_import_of_a_process() -> None:
    former = [old for old in MODULES if old.startswith("sharding.")]
    done = subprocess.run([sys.executable, "-c", f"import {', '.join(former)}"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("module", "names"),
    [
        ("actors.transport.links.rate", {"RateMeter"}),
        ("checkpoint.catalogue", {"catalogue", "State", "newest_good"}),
        ("orchestrator.data.corpus.rows", {"read_csv", "matching_names"}),
    ],
)
def test_a_star_import_gives_the_moved_names_and_the_others(module: str, names: set[str]) -> None:
    imported: dict = {}
    with pytest.warns(FutureWarning, match="is now"):
        exec(f"from {module} import *", imported)
    assert names <= imported.keys()


def test_constructors_take_their_released_arguments_by_position() -> None:
    usual = RunConfig()
    first = "run_id model optimizer train data layout local consensus codec mesh limits emulate ray".split()  # noqa: SIM905
    assert RunConfig(*(getattr(usual, name) for name in first)) == usual
    assert GpuModel(65, 16).memory_gib == 16
    setup = StepSetup(2, 9, 4, 128, 3, 0, 1, 1.0, lambda step: 0.1, "hash", 10.0)
    assert (setup.stages, setup.steps, setup.num_microbatches, setup.tokens_per_microbatch) == (2, 9, 4, 128)


def test_an_average_is_split_as_in_a_release() -> None:
    with pytest.warns(FutureWarning, match="split is deprecated"):
        parts = split(ApplyUpdate(0, np.arange(5, dtype=np.float32), 1.0), [3, 2])
    assert [part.average.tolist() for part in parts] == [[0, 1, 2], [3, 4]]


def test_corpus_tokens_take_their_released_arguments(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "text.txt").write_text(" ".join(map(str, range(5000))))
    data, train = DataConfig(source=str(tmp_path / "text.txt")), TrainConfig(seq_len=16)
    opened = OpenTokens(data, train, FirstSample())()
    windows = plan_windows(opened.corpus.record.tokens, train.seq_len, data.holdout, data.source)
    made = CorpusTokens(opened.corpus, windows, train, FirstSample(), opened.description)
    assert (made.fingerprint, made.tokenizer) == (opened.fingerprint, opened.tokenizer)
    assert (made.microbatch(1, 0) == opened.microbatch(1, 0)).all()
    assert (made.validation(0) == opened.validation(0)).all()
