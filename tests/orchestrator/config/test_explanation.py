"""`tessera config` and docs/config.md explain every setting, from the docstrings of the config's fields."""

from __future__ import annotations

from pathlib import Path

import pytest

from orchestrator.cli.main import main
from orchestrator.config.explanation import markdown_page
from orchestrator.config.loading import as_yaml, from_yaml, load
from orchestrator.config.settings import sections, user_settings

PAGE = Path(__file__).resolve().parents[3] / "docs" / "config.md"


@pytest.mark.slow
def test_the_page_of_settings_is_up_to_date() -> None:
    assert PAGE.read_text() == markdown_page(), "Run `tessera config --markdown > docs/config.md`."


def test_the_page_opens_with_twenty_settings_and_names_all_others() -> None:
    _, first, *rest = markdown_page().split("\n## ")
    assert first.count("\n| `") == 20
    rows = {line.split("`")[1]: line for line in "\n".join(rest).splitlines() if line.startswith("| `")}
    for key in user_settings():
        entries, _, name = key.partition("[].")
        assert key in rows or f"`{name}`" in rows[entries]


def test_every_setting_and_section_has_an_explanation() -> None:
    assert [key for key, setting in user_settings().items() if not setting.explanation.endswith(".")] == []
    assert [name for name, explanation in sections().items() if not explanation] == []


@pytest.mark.parametrize("key", ["train.steps", "emulate", "emulate.overrides", ""])
def test_the_command_explains_a_setting_or_all_of_a_section(key: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["config", key] if key else ["config"]) == 0
    printed = capsys.readouterr().out
    shown = {line.split("=")[0] for line in printed.splitlines() if not line.startswith(" ")}
    assert shown == {name for name in user_settings() if name.startswith(key)}


def test_an_explanation_has_default_meaning_unit_and_range(capsys: pytest.CaptureFixture[str]) -> None:
    main(["config", "train.seq_len"])
    said = " ".join(capsys.readouterr().out.split())
    assert said.startswith("train.seq_len=128 Tokens of one sequence, T.")
    assert said.endswith("A whole number from 2 to 10,000,000 tokens.")


def test_an_unknown_key_is_reported_with_a_known_one(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["config", "optimiser"]) == 2
    assert capsys.readouterr().err == "tessera: Unknown setting optimiser. Did you mean optimizer?\n"


def test_what_a_start_finds_out_is_no_setting_but_a_stored_config_keeps_it(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["config"]) == main(["config", "--markdown"]) == main(["simulate", "--dry-run"]) == 0
    shown = capsys.readouterr().out
    assert not [name for name in ("fingerprint", "tokenizer_hash", "first_sample", "first_timeline") if name in shown]
    stored = load(stored=[{"checkpoint.first_sample": 7}])
    assert from_yaml(as_yaml(stored)).checkpoint.first_sample == 7
