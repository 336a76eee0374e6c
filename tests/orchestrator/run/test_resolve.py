"""What is checked when the run id, and with it the names of the participants, is known."""

from __future__ import annotations

from pathlib import Path

import pytest

from orchestrator.config.loading import command_defaults, load
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.participants.names import participant_names
from orchestrator.run.preparation.resolve import resolve_config

NAMES = participant_names("a-run", 9)


@pytest.fixture
def corpus(tmp_path: Path) -> str:
    path = tmp_path / "corpus.txt"
    path.write_text("To be, or not to be, that is the question. " * 200)
    return str(path)


def resolved(corpus: str, *settings: str) -> RunConfig:
    return resolve_config(
        load(None, ["run_id=a-run", f"data.source={corpus}", f"data.cache={corpus}.cache", *settings])
    )


@pytest.mark.parametrize("who", [NAMES[0], NAMES[8], "stage-3", "stage-3/1"])
def test_settings_can_be_overridden_for_participants_and_stages(corpus: str, who: str) -> None:
    settings = (f"emulate.overrides=[{{who: {who}, up_mbps: 5}}]", f"local.overrides=[{{who: {who}, zero_stage: 3}}]")
    config = resolved(corpus, *settings, "churn=join at step 5")
    assert config.emulate.overrides[0].who == config.local.overrides[0].who == who


@pytest.mark.parametrize("section", ["emulate", "local"])
@pytest.mark.parametrize("who", ["nobody", "stage-4", "stage-3/2", ""])
def test_overrides_for_no_participant_are_refused(corpus: str, who: str, section: str) -> None:
    with pytest.raises(ConfigError) as caught:
        resolved(corpus, f"{section}.overrides=[{{who: stage-1}}, {{who: '{who}'}}]")
    assert str(caught.value) == (
        f"{section}.overrides[1].who={who} is no participant of this run. Use a name, a stage from stage-0 to stage-3, "
        "or a replica from stage-0/0 to stage-3/1."
    )


def test_a_run_can_have_more_spares_than_one_sentence_can_add(corpus: str) -> None:
    assert resolved(corpus, "layout.spares=20").layout.spares == 20


def test_a_large_preset_takes_the_vocabulary_of_the_tokenizer(corpus: str) -> None:
    assert resolved(corpus, "model.preset=50m").model.vocab_size == 256
    with pytest.raises(ConfigError, match="does not match the tokenizer, which has 256 ids"):
        resolved(corpus, "model.preset=50m", "model.vocab_size=32000")


def test_a_vocabulary_that_makes_a_stage_too_large_is_refused(corpus: str) -> None:
    small = ["model.hidden_size=8", "model.intermediate_size=8", "layout.max_model_share=0.34"]
    assert resolved(corpus, *small)
    larger = [*small, "data.tokenizer=bpe", "data.vocab_size=600"]
    with pytest.raises(
        ConfigError, match=r"than layout\.max_model_share=0\.34\. Use more stages, or set it to"
    ) as caught:
        resolved(corpus, *larger)
    enough = str(caught.value).rpartition(" ")[2].rstrip(".")
    assert resolved(corpus, *larger, f"layout.max_model_share={enough}")


def test_two_stages_need_no_share_on_ones_own_cluster(corpus):
    settings = [f"data.source={corpus}", "layout.stages=2", "model.num_layers=3"]
    layout = resolve_config(load(None, settings, defaults=command_defaults("train", []))).layout
    assert 0.6 < layout.max_model_share < 0.7, "a guest could still hold only one of them"
    assert not layout.auto_share
    with pytest.raises(ConfigError, match="max_model_share"):
        load(None, settings, defaults=command_defaults("invite", []))
