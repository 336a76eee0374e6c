"""Settings as people write them mean what they meant, or are refused with the cause."""

import pytest

from orchestrator.config.given import verbatim
from orchestrator.config.loading import as_yaml, from_yaml, load
from orchestrator.config.run_config import ConfigError
from orchestrator.config.settings import config_fields
from orchestrator.config.suggestions import OTHER_NAMES
from orchestrator.planning.machines.participants_file import read_participants


@pytest.fixture(autouse=True)
def place(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/ada")
    monkeypatch.setenv("SECRET", "hunter2")
    monkeypatch.delenv("SCRATCH", raising=False)


def from_text(text, encoding="utf-8"):
    with open("run.yaml", "w", encoding=encoding) as file:
        file.write(text)
    return load("run.yaml")


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        *((form, "/home/ada/ck") for form in ("$HOME/ck", "${HOME}/ck", "%HOME%/ck", "${oc.env:HOME}/ck")),
        *((word, "") for word in ("None", "null", "NULL", "false")),
        ("./None", "./None"),
        ("s3://$SECRET/ck", "s3://hunter2/ck"),
        ("s3://bucket/caf%C3%A9", "s3://bucket/caf%C3%A9"),
    ],
)
def test_a_path_is_what_was_meant(written, meant):
    assert load(None, [f"checkpoint.url={written}"]).checkpoint.url == meant
    assert from_text(f"checkpoint:\n  url: '{written}'\n").checkpoint.url == meant


def test_a_name_that_exists_is_taken_as_it_is(tmp_path):
    (tmp_path / "prices$usd").mkdir()
    assert load(None, ["data.source=prices$usd/*.txt"]).data.source == "prices$usd/*.txt"


@pytest.mark.parametrize(
    ("setting", "cause"),
    [
        (r"checkpoint.url=D:\models", "In WSL, write /mnt/d/models"),
        ("data.source=C:/texts", "path of Windows"),
        (r"telemetry.output=.\out", "path of Windows"),
        ("data.cache=$SCRATCH/cache", "no variable SCRATCH is set"),
        ("telemetry.output=None", "must be a path"),
        ("local.overrides=[{who: a, offload_dir: $SCRATCH}]", "no variable SCRATCH"),
        ("train.steps=1.000", "without a point"),
        ("model.rope_theta=500.000", "write 500000 or 500"),
        ("limits.up_mbps=2.500", "write 2500 or 2.5"),
        ("train.steps=1.5e0", "must be a whole number"),
        ("model.num_attention_heads=4", "Did you mean model.num_heads"),
        ("train.block_size=4", "Did you mean train.seq_len"),
        ("train.warmup_steps=4", "Did you mean optimizer.warmup_steps"),
        ("learning_rate=4", "Did you mean optimizer.lr"),
    ],
)
def test_an_unclear_setting_is_refused_with_its_cause(setting, cause):
    with pytest.raises(ConfigError, match=cause):
        load(None, [setting])


def test_whole_numbers_may_have_an_exponent_and_other_names_lead_to_settings():
    assert [load(None, [f"train.steps={text}"]).train.steps for text in ("1e4", "2.5E3", "20.0")] == [10_000, 2500, 20]
    assert set(OTHER_NAMES.values()) <= set(config_fields())


def test_settings_from_elsewhere_expand_nothing():
    theirs = {"data.source": "s3://b/$SECRET/${oc.env:SECRET}", "data.field": r"\${oc.env:SECRET}\\${x"}
    config = load(None, ["telemetry.wandb_project=${oc.env:SECRET}"], layers=[verbatim(theirs)])
    assert (config.data.source, config.data.field) == tuple(theirs.values())
    assert config.telemetry.wandb_project == "hunter2"
    assert from_yaml(as_yaml(config)) == config


BOMB = "[&a0 [x, x], " + ", ".join(f"&a{n + 1} [{', '.join([f'*a{n}'] * 9)}]" for n in range(10)) + "]"


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('data:\n  source: "C:\\Users\\me"\n', "line 2: a backslash .* single quotes"),
        ("data:\n  source: *.txt\n", "line 2: .* single quotes"),
        (f"faults: {BOMB}", "with its aliases"),
        ("local:\n  deepspeed: &a {b: *a}\n", "an alias inside itself"),
        ("#" * (5 << 20), "more than 4 MiB"),
        ("faults: [" + "1," * 1_990_000 + "{ the parser does not get this far", "more than 200,000 values"),
        ("# a long file\n" * 5000 + "data: [1, 2\ntrain: {}\n", "line 5002: "),
    ],
    ids=["backslash", "star", "aliases", "cycle", "size", "3.8 MiB of numbers", "long"],
)
def test_a_file_that_cannot_be_read_names_its_cause(text, cause):
    with pytest.raises(ConfigError, match=cause):
        from_text(text)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_from_windows_and_web_pages_are_read(encoding, tmp_path):
    assert from_text("train:\r\n\xa0\xa0steps:\xa07\r\n", encoding).train.steps == 7
    (tmp_path / "people.yaml").write_text("- {name: Łódź, gpu: GeForce RTX 4090, count: 1e1}\r\n", encoding=encoding)
    people = read_participants("people.yaml", float)
    assert (len(people), people[0].name, people[0].on_gpu) == (10, "Łódź-1", True)
