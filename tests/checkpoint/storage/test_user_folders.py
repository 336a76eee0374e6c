"""Names that become part of a path, and the folders of a user without the usual environment."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from checkpoint.storage.user_folders import absolute_path, checked_name, user_folder
from checkpoint.storage.written_paths import UnusableFolderError


@pytest.mark.parametrize("name", ["1217-093000-otter", "amber-bear", "a", "A_b.c", "x" * 64])
def test_ordinary_names_are_accepted(name: str) -> None:
    assert checked_name(name, "run_id") == name


@pytest.mark.parametrize(
    "name", ["", ".", "..", "/", "/a/folder", "a/b", "a\\b", "~", "-a", ".a", "a b", "a\n", "a\0", "\u00e9", "x" * 65]
)
def test_a_name_that_could_lead_elsewhere_is_refused(name: str) -> None:
    with pytest.raises(UnusableFolderError, match=r"^run_id .* cannot name a folder\. Use up to 64 letters"):
        checked_name(name, "run_id")


@pytest.mark.parametrize("value", [None, "", "relative"])
def test_an_unset_or_relative_variable_means_the_home_folder(
    monkeypatch: pytest.MonkeyPatch, value: str | None
) -> None:
    monkeypatch.setenv("HOME", "/home/ann")
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    if value is not None:
        monkeypatch.setenv("XDG_STATE_HOME", value)
    assert user_folder("XDG_STATE_HOME", ".local/state") == Path("/home/ann/.local/state/tessera")


@pytest.mark.parametrize("home", [None, "", "relative"])
def test_a_user_without_a_home_is_told_what_to_set(monkeypatch: pytest.MonkeyPatch, home: str | None) -> None:
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    monkeypatch.delenv("HOME", raising=False)
    if home is not None:
        monkeypatch.setenv("HOME", home)
    monkeypatch.setattr("pwd.getpwuid", lambda uid: {}[uid])
    assert os.path.expanduser("~") in ("~", "/", "relative")
    with pytest.raises(UnusableFolderError, match=r"no home folder\. Set HOME or XDG_STATE_HOME to an absolute path"):
        user_folder("XDG_STATE_HOME", ".local/state")
    monkeypatch.setenv("XDG_STATE_HOME", "/state")
    assert user_folder("XDG_STATE_HOME", ".local/state") == Path("/state/tessera")


def test_a_path_with_an_unknown_home_is_refused(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    assert absolute_path("runs", "telemetry.output") == tmp_path / "runs"
    with pytest.raises(UnusableFolderError, match=r"^telemetry\.output='~nobody-here/x' cannot be used"):
        absolute_path("~nobody-here/x", "telemetry.output")
