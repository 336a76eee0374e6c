"""What users write on the command line and in config files, mistakes included."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from orchestrator.cli.main import main
from orchestrator.config.given import from_argument
from orchestrator.config.loading import as_settings, as_yaml, load
from orchestrator.config.run_config import ConfigError
from orchestrator.config.settings import user_settings

SPECIAL = [
    "*",
    "@x",
    "%x",
    "[a",
    "{a",
    "a: b",
    "a\tb",
    "'a",
    "&a",
    "!a",
    "#",
    "-",
    "~",
    "null",
    "off",
    "1e3",
    "${x}",
    "a=b",
]
TEXTS = [
    key for key, found in user_settings().items() if found.value_type is str and not found.choices and "[]" not in key
]


def refused(path: Path | None, *arguments: str) -> str:
    with pytest.raises(ConfigError) as caught:
        load(str(path) if path else None, arguments)
    assert "\n" not in str(caught.value)
    return str(caught.value)


@pytest.mark.parametrize("key", TEXTS)
def test_a_text_is_taken_as_it_is(key: str) -> None:
    for text in SPECIAL:
        assert from_argument(f"{key}={text}") == {key: text}
        assert from_argument(f"{key}='{text}'") == from_argument(f'{key}="{text}"') == {key: text}


def test_an_empty_value_empties_a_setting(tmp_path: Path) -> None:
    path = tmp_path / "run.yaml"
    path.write_text("checkpoint: {url: /x, resume: /y, resume_commit: 4}\nfaults: [kill leader at step 5]\n")
    config = load(str(path), ["checkpoint.url=", "checkpoint.resume_commit=", "faults="])
    assert (config.checkpoint.url, config.checkpoint.resume_commit, config.faults) == ("", None, [])
    assert refused(path, "train.steps=") == "train.steps is empty. It must be a whole number from 0 to 1,000,000,000."
    path.write_text("checkpoint:\n  url:\n  resume_commit: null\nmesh:\n  participants:\ntrain:\n")
    assert load(str(path)) == load()


def test_a_single_text_is_a_list_of_one(tmp_path: Path) -> None:
    wanted = ["kill leader at step 5"]
    assert load(None, ["faults=kill leader at step 5"]).faults == wanted
    assert load(None, ["faults=[kill leader at step 5]"]).faults == wanted
    path = tmp_path / "run.yaml"
    path.write_text("faults: kill leader at step 5\n")
    assert load(str(path)).faults == wanted


@pytest.mark.parametrize(
    ("argument", "says"),
    [
        ("faults=[@x]", "faults=[@x] cannot be read: found character '@' that cannot start any token."),
        ("mesh.participants=[a", "mesh.participants=[a cannot be read: "),
        ("mesh.participants=*", "mesh.participants: '*' cannot name a folder."),
        ("telemetry.wandb=off", "telemetry.wandb=off must be one of offline, online, disabled."),
        ("telemetry.ray_metrics=maybe", "telemetry.ray_metrics=maybe must be true or false."),
        ("optimizer.name=adam", "optimizer.name=adam must be one of adamw, sgd, muon. Did you mean adamw?"),
        ("train.on_stage_lost=Roll-back", "Did you mean rollback?"),
        ("optimiser.lr=1", "Unknown setting optimiser.lr. Did you mean optimizer.lr?"),
        ("train=5", "train=5 is not possible: train is a section with settings such as train.steps."),
        ("emulate.overrides=fast", "emulate.overrides=fast must be a list of entries: [{who: a}, {who: b}]."),
        ("emulate.overrides=[{up_mbps: -1}]", "emulate.overrides[0].up_mbps=-1 must be a number from 0 to 1,000,000"),
        ("=5", "Unknown setting "),
        ("train.steps=a\nb", "train.steps='a\\nb' must be a whole number"),
        ("tr\nain=5", "Unknown setting 'tr\\nain'"),
        ("train.steps.x=5", "Unknown setting train.steps.x"),
    ],
)
def test_a_wrong_argument_is_one_sentence_with_its_key(argument: str, says: str) -> None:
    assert says in refused(None, argument)


def test_all_wrong_values_are_reported_at_once() -> None:
    with pytest.raises(ConfigError) as caught:
        load(None, ["train.steps=x", "optimizer.beta1=2"])
    assert [line.split("=")[0] for line in str(caught.value).splitlines()] == ["optimizer.beta1", "train.steps"]


def test_a_section_can_be_given_at_once() -> None:
    assert load(None, ["train={steps: 5, seed: 3}"]).train == load(None, ["train.steps=5", "train.seed=3"]).train


@pytest.mark.slow
@pytest.mark.parametrize(
    ("content", "says"),
    [
        (b"", "is empty. Without --config, all settings have their defaults."),
        (b"- train\n", "must contain sections such as `model:` and `train:`."),
        (b"train\n", "must contain sections such as `model:` and `train:`."),
        (b"train:\n  steps: 5\n  seed: [1\n", "line 3: expected ',' or ']'"),
        (b"train:\n\tsteps: 5\n", "line 2: it is indented with a tab; use spaces."),
        (b"train:\n  steps: 5\n  steps: 6\n", "line 3: steps is given twice."),
        (b"train:\n  steps: 5\ntrain:\n  seed: 6\n", "line 3: train is given twice."),
        (b"train: {steps: 5}\ndata: {source: *.txt}\n", "line 2: "),
        (b"train:\n  steps: \xe9\n", "it is not text in UTF-8 (see byte 16)."),
        (b"\x7fELF\x02\x01\x01\x00\x00", "it is not text in UTF-8 (see byte 0)."),
        (b"PK\x03\x04", "it is not text in UTF-8 (see byte 2)."),
        (b"? [a]\n: 1\n", "found unhashable key."),
        (b"[" * 9999, "it is nested too deeply."),
        (b"trian:\n  steps: 5\n", "Unknown setting trian. Did you mean train?"),
        (b"train: 5\n", "train=5 is not possible"),
        (b"train: {steps: 5}\ntrain.steps: 6\n", "has train.steps twice."),
        (b'train: {steps: "a\\nb"}\n', "train.steps='a\\nb' must be a whole number"),
    ],
)
def test_a_mistake_in_a_config_file_is_one_sentence_with_its_line(tmp_path: Path, content: bytes, says: str) -> None:
    path = tmp_path / "run.yaml"
    path.write_bytes(content)
    assert says in refused(path)


def test_an_empty_path_is_not_the_same_as_none(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["simulate", "--config", "", "--dry-run"]) == 2
    assert capsys.readouterr().err.startswith("tessera: --config is empty.")


def test_a_folder_is_not_a_config_file(tmp_path: Path) -> None:
    assert refused(tmp_path) == f"{tmp_path} is a folder. Give the path of a config file."


def test_a_config_file_of_comments_changes_nothing(tmp_path: Path) -> None:
    path = tmp_path / "run.yaml"
    path.write_text("# train:\n#   steps: 5\n")
    assert load(str(path)) == load()


def test_numbers_and_words_of_a_config_file_are_read_by_the_type_of_their_setting(tmp_path: Path) -> None:
    path = tmp_path / "run.yaml"
    path.write_text("run_id: 0123\noptimizer: {lr: 1e-3}\nray: {dashboard: on}\ntelemetry: {wandb_project: off}\n")
    config = load(str(path))
    assert (config.run_id, config.optimizer.lr, config.ray.dashboard) == ("0123", 0.001, True)
    assert config.telemetry.wandb_project == "off"


def test_settings_refer_to_others_and_to_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RATE", "1e-3")
    config = load(None, ["train.steps=${layout.stages}", "optimizer.lr=${oc.env:RATE}", "run_id=run-${train.steps}"])
    assert (config.train.steps, config.optimizer.lr, config.run_id) == (config.layout.stages, 1e-3, "run-4")


@pytest.mark.parametrize("value", ["${nothing.here}", "${oc.env:NO_SUCH_NAME}", "${train.steps}", "${", "${run_id"])
def test_a_reference_to_nothing_is_one_sentence(value: str) -> None:
    with pytest.raises(ConfigError, match=r"^train\.steps: .*References are written as .*\.$"):
        load(None, [f"train.steps={value}"])


def test_settings_for_deepspeed_are_a_mapping_or_a_json_file(tmp_path: Path) -> None:
    wanted = {"zero_optimization": {"overlap_comm": True, "reduce_bucket_size": 5e8}, "communication_data_type": "fp32"}
    text = "{zero_optimization: {overlap_comm: true, reduce_bucket_size: 5e8}, communication_data_type: fp32}"
    assert load(None, [f"local.deepspeed={text}"]).local.deepspeed == wanted
    overrides = load(None, [f"local.overrides=[{{who: stage-1, deepspeed: {text}}}]"]).local.overrides
    assert overrides[0].deepspeed == wanted
    path = tmp_path / "ds_config.json"
    path.write_text(json.dumps(wanted))
    assert load(None, [f"local.deepspeed={path}"]).local.deepspeed == wanted
    config = tmp_path / "run.yaml"
    config.write_text(as_yaml(load(None, [f"local.deepspeed={path}"])))
    assert load(str(config)).local.deepspeed == wanted
    path.write_text("[1]")
    assert refused(None, f"local.deepspeed={path}").endswith("must contain a JSON object: {...}.")
    path.write_text("{")
    assert "cannot be read: it is not JSON" in refused(None, f"local.deepspeed={path}")
    assert refused(None, "local.deepspeed=/none.json").endswith("cannot be read: No such file or directory.")


def test_a_setting_that_deepspeed_and_tessera_have_is_refused() -> None:
    conflict = "has zero_optimization.stage, which conflicts with local.zero_stage. Remove it there."
    stage = "{zero_optimization: {stage: 3}}"
    assert refused(None, f"local.deepspeed={stage}") == f"local.deepspeed {conflict}"
    found = refused(None, f"local.overrides=[{{who: stage-1, deepspeed: {stage}}}]")
    assert found == f"local.overrides[0].deepspeed {conflict}"


def test_a_printed_override_keeps_the_common_settings_for_deepspeed(tmp_path: Path) -> None:
    config = load(None, ["local.deepspeed={steps_per_print: 5}", "local.overrides=[{who: stage-0, threads: 2}]"])
    (tmp_path / "printed.yaml").write_text(as_yaml(config, values_of=as_settings))
    assert load(str(tmp_path / "printed.yaml")) == config
