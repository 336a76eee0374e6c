"""Relative paths in a run config belong to the folder of the command, wherever participants run."""

from __future__ import annotations

from operator import attrgetter
from pathlib import Path

import pytest

from checkpoint.storage.urls import local_path
from orchestrator.config.loading import load
from orchestrator.config.paths import with_absolute_paths
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.corpus.corpus import open_corpus


def absolute(*settings: str) -> RunConfig:
    return with_absolute_paths(load(None, settings))


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working folder."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/somewhere")
    return tmp_path


def test_every_relative_path_is_completed_by_the_working_folder(folder: Path) -> None:
    config = absolute(
        "data.source=texts/*.txt", "data.tokenizer=t.json", "data.cache=c", "mesh.invitation_dir=i",
        "telemetry.output=../o", "checkpoint.url=a/../b", "checkpoint.resume=~/x",
    )  # fmt: skip
    assert (config.data.source, config.data.tokenizer) == (f"{folder}/texts/*.txt", f"{folder}/t.json")
    assert (config.data.cache, config.mesh.invitation_dir) == (f"{folder}/c", f"{folder}/i")
    assert config.telemetry.output == f"{folder.parent}/o"
    assert (config.checkpoint.url, config.checkpoint.resume) == (f"{folder}/b", "/home/somewhere/x")
    assert with_absolute_paths(config) == config


@pytest.mark.parametrize(
    "url", ["", "s3://bucket/x", "memory://x", "file:///x", "simplecache::s3://x", "filecache::/x"]
)
def test_urls_stay_as_they_are(url: str) -> None:
    config = absolute(f"checkpoint.url='{url}'", f"data.source={url or 'stdlib'}", f"data.tokenizer={url or 'bpe'}")
    assert (config.checkpoint.url, config.data.source, config.data.tokenizer) == (url, url or "stdlib", url or "bpe")
    assert absolute("data.source=hf:name").data.source == "hf:name"
    assert absolute("data.source=none").data.source == "none"
    assert absolute("data.source=").data.source == ""
    assert absolute().data.cache == absolute().mesh.invitation_dir == ""


def test_a_file_url_may_have_a_relative_path(folder: Path) -> None:
    config = absolute("checkpoint.url=file://a", "data.source=file://b", "telemetry.output=file://c")
    assert config.checkpoint.url == f"{folder}/a"
    assert (config.data.source, config.telemetry.output) == (f"{folder}/b", f"{folder}/c")


@pytest.mark.parametrize("key", ["telemetry.output", "data.cache", "mesh.invitation_dir"])
def test_a_folder_that_must_be_local_is_no_url(key: str, folder: Path) -> None:
    with pytest.raises(ConfigError, match=rf"^{key}=s3://bucket/x is a URL\. Name a folder of this machine\.$"):
        absolute(f"{key}=s3://bucket/x")


def test_a_file_may_have_two_colons_in_its_name(folder: Path) -> None:
    assert absolute("checkpoint.url=a::b").checkpoint.url == f"{folder}/a::b"


def test_a_pattern_finds_files_in_a_working_folder_with_special_characters(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    strange = folder / "run[1]*"
    strange.mkdir()
    (strange / "a.txt").write_text("text")
    monkeypatch.chdir(strange)
    for source in ("./*.txt", "a.txt"):
        assert list(open_corpus(absolute(f"data.source={source}").data)) == [b"text"]


@pytest.mark.parametrize("name", ["my data", "café", "100%", "a%20b", "x#y?z"])
@pytest.mark.parametrize("host", ["", "localhost"])
def test_a_file_url_names_the_path_of_which_it_was_made(name, host, folder):
    url = (folder / name / "x").as_uri().replace("file://", f"file://{host}")
    keys = ["checkpoint.url", "data.validation", "data.cache", "telemetry.output", "limits.state_dir"]
    config = absolute(*(f"{key}={url}" for key in keys), f"data.mix=[{{source: '{url}'}}]", f"data.ordinary=['{url}']")
    found = [*attrgetter(*keys)(config), config.data.mix[0].source, *config.data.ordinary, local_path(url)]
    assert set(found) == {str(folder / name / "x")}


def test_escapes_stay_in_a_plain_path_and_in_a_folder_that_has_them(folder):
    assert absolute("checkpoint.url=my%20data").checkpoint.url == f"{folder}/my%20data"
    (folder / "my data").mkdir()
    (folder / "my%20data/kept").mkdir(parents=True)
    assert absolute(f"checkpoint.url=file://{folder}/my%20data/kept").checkpoint.url == f"{folder}/my%20data/kept"
    assert absolute(f"checkpoint.url=file://{folder}/my%20data/new").checkpoint.url == f"{folder}/my data/new"


def test_a_file_url_of_another_machine_is_refused(folder):
    with pytest.raises(ConfigError, match="names the machine nas"):
        absolute("checkpoint.url=file://nas/share/kept")
