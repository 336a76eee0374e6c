"""Which codecs a run from a pretrained model may have."""

import pytest

from actors.run_events.base import Severity
from actors.run_events.codec import codec_checked
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from orchestrator.config.loading import as_yaml, load
from orchestrator.config.run_config import ConfigError
from orchestrator.run.checkpoints.carried_over import with_calibration
from tests.orchestrator.config.resolved import load_resolved
from tests.sharding.pretrained.models import save_model


@pytest.fixture(scope="module")
def settings(tmp_path_factory):
    folder = save_model(tmp_path_factory.mktemp("model"), "smollm2", num_hidden_layers=4)
    sizes = ["train.num_microbatches=16", "train.microbatch_size=8"]
    return [f"model.pretrained={folder}", "layout.stages=2", "layout.max_model_share=1", *sizes]


@pytest.mark.parametrize("chosen", ["codec.name=transform", "codec.overrides=[{who: boundary-0, name: transform}]"])
def test_transform_without_a_ratio_is_4x_for_pretrained_weights(settings, chosen):
    assert load(None, [*settings, chosen]).codec.at(0).ratio == 4


@pytest.mark.parametrize(
    ("chosen", "named"),
    [
        (["codec.name=transform", "codec.ratio=16"], "codec.ratio=16"),
        (["codec.overrides=[{who: boundary-0, name: transform, ratio: 8.5}]"], "boundary-0 has ratio=8.5"),
        (["codec.ratio=64", "codec.overrides=[{who: boundary-0, name: transform}]"], "codec.ratio=64"),
    ],
)
def test_a_ratio_that_would_destroy_pretrained_weights_is_refused(settings, chosen, named):
    with pytest.raises(ConfigError, match=f"{named}.*need all their channels"):
        load(None, [*settings, *chosen])


@pytest.mark.parametrize(
    ("commit", "changes", "calibrating"),
    [
        (9, [], (0, 1)),
        (1, [], (0, 1)),
        (9, ["codec.ratio=6", "train.num_microbatches=1"], (0, 1)),
        (9, ["layout.layers_per_stage=[1,3]"], (0, 1, 9, 10)),
        (1, ["layout.layers_per_stage=[1,3]"], (0, 1, 2)),
        (9, ["data.fingerprint=other"], (0, 1, 9, 10)),
        (1, ["codec.name=quantized"], (0,)),
    ],
)
def test_a_run_that_resumes_calibrates_again_only_for_other_boundaries_or_data(settings, commit, changes, calibrating):
    settings = [*settings, "codec.name=transform", "codec.ratio=8", "codec.calibration_tokens=20000"]
    saved = as_yaml(load_resolved(None, settings), for_sharing=True)
    manifest = Manifest(CheckpointId(0, commit), "run", 0, (), saved, data_position={"fingerprint": "data"})
    resumed = with_calibration(load_resolved(None, [*settings, *changes]), manifest)
    assert resumed.codec_steps.calibrating == calibrating
    assert resumed.total_steps == resumed.train.steps + len(calibrating)


def test_a_codec_that_costs_more_than_a_hundredth_of_the_loss_gets_a_warning_with_advice(settings):
    advice = load(None, [*settings, "codec.forward=int4"]).codec_steps.advice
    harmless, harmful = codec_checked(0, 2.019, 2.0, advice), codec_checked(0, 2.1, 2.0, advice)
    assert (harmless.severity, harmful.severity) == (Severity.INFO, Severity.WARNING)
    assert "2.1000 with the codec and 2.0000 without it (+5.00%)" in harmful.sentence
    assert "set codec.forward=int8" in harmful.sentence


def test_only_a_lossy_codec_of_a_pretrained_model_is_checked(settings):
    rounding = [*settings, "codec.name=quantized"]
    runs = (rounding, settings, [*rounding, "layout.stages=1"], ["codec.name=transform"])
    assert [load(None, one).codec_steps.checks(0) for one in runs] == [True, False, False, False]


def test_a_model_from_a_variable_displaces_a_preset_and_decides_references(settings, monkeypatch):
    monkeypatch.setenv("MODEL", settings[0].partition("=")[2])
    literal = load(None, [*settings, "run_id=4-2e-05"])
    referring = ["model.pretrained=${oc.env:MODEL}", *settings[1:], "run_id=${model.num_layers}-${optimizer.lr}"]
    assert load(None, referring, layers=[{"model": {"preset": "125m"}}]) == literal
