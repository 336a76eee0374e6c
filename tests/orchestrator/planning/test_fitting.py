"""Plans and hosts choose what makes a large model fit, and leave alone what the user has set."""

from __future__ import annotations

import json

import pytest

from benchmarks.large.predicted import CLUB, LARGE_STEP, planned
from benchmarks.large.shapes import shape_of, write_config
from orchestrator.club.folder.settings import DEFAULTS
from orchestrator.config.loading import as_yaml, load
from orchestrator.config.run_config import ConfigError
from orchestrator.planning.fitting import chosen_settings
from orchestrator.planning.offers import FULL_CARDS, USABLE_MEMORY, Offer, chosen_cut, cut_stages, fitted_to
from orchestrator.planning.text.sentences import chat_speed, notes, without_splitting
from orchestrator.planning.traffic_settings import with_tuning_settings
from tests.orchestrator.planning.printed import load_all_settings

pytestmark = pytest.mark.slow

FOR_70B = {
    "model.frozen": "nf4",
    "local.activation_checkpointing": "true",
    "codec.name": "transform",
    "codec.bits": "3.5",
}


def test_three_homes_fit_70b_without_a_calibration(tmp_path):
    plan = planned(tmp_path, "llama-3.3-70b", 3)
    # Cards at 75 % of their peak leave the uplinks room, so fewer bits do not pay.
    assert plan.traffic_settings == {name: value for name, value in FOR_70B.items() if name != "codec.bits"}
    assert any("model.frozen=nf4" in note for note in notes(plan))
    assert plan.chosen.codec.ratio == 4 and not any("ratio=8" in one.settings for one in plan.changes)
    assert list(without_splitting(plan)) == ["No single one of these machines can hold the model."]


def test_a_plan_that_chooses_local_steps_for_a_tuning_also_chooses_their_rate_and_rounds(tmp_path):
    plan = planned(tmp_path, "qwen3-32b", 8, *LARGE_STEP, link="up_mbps: 5")
    assert (plan.best.layout.replicas, plan.config.optimizer.lr) == (4, 0.001)
    assert (plan.traffic_settings["optimizer.lr"], plan.traffic_settings["averaging.growth"]) == ("0.002", "1")
    assert "Local steps learn less at the same rate" in notes(plan)[0]


@pytest.mark.parametrize(
    ("lr", "replicas", "kept", "wanted"),
    [
        (2e-4, 4, (), 4e-4),
        (2e-4, 64, (), 5.7e-4),
        (2e-3, 8, (), 2.8e-3),
        (1e-2, 8, (), 1e-2),
        (2e-4, 4, ("optimizer.lr",), 2e-4),
    ],
)
def test_the_rate_of_local_steps_rises_only_as_far_as_was_measured(lr, replicas, kept, wanted):
    assert with_tuning_settings(load(None, [f"optimizer.lr={lr}"]), replicas, kept).optimizer.lr == wanted


def test_a_default_that_the_user_has_written_down_stays(tmp_path):
    assert planned(tmp_path, "qwen3-32b", 2, "codec.name=quantized").chosen.codec.name == "quantized"
    with pytest.raises(ConfigError, match="No layout fits"):
        planned(tmp_path, "qwen3-32b", 2, "model.frozen=model")


@pytest.mark.parametrize(("frozen", "published"), [("model", 3083), ("nf4", 2413)])
def test_one_card_has_torchtunes_speed_and_whole_replicas_are_only_suggested(tmp_path, frozen, published):
    plan = planned(
        tmp_path, "llama-3.1-8b", 4, *LARGE_STEP, f"model.frozen={frozen}", "local.activation_checkpointing=true"
    )
    # By the plan's count of FLOPs, torchtune reaches 90 % of the peak. The plan assumes no more than 75 % of anybody.
    assert plan.single.tokens_per_s == pytest.approx(published * 0.75 / 0.9, rel=0.1)
    assert plan.best.layout.stages > 1 and plan.chosen.layout.max_model_share == 0.5
    assert "everybody would then hold the whole adapter" in list(without_splitting(plan))[1]


@pytest.mark.parametrize(("shape", "wanted"), [("llama-3.3-70b", "nf4"), ("llama-3.2-1b", None)])
def test_a_host_quantises_only_what_does_not_fit(tmp_path, shape, wanted):
    model = [f"model.pretrained={write_config(tmp_path, shape_of(shape))}", "data.tokenizer=bytes"]
    config = load(CLUB, [*model, "train.seq_len=2048"], defaults=DEFAULTS)
    offers = [Offer(name, name, "GPU", 20 << 30, 1e14, 20, on_gpu=True) for name in ("Olga", "Ada", "Bo")]
    chosen = fitted_to(config, offers, ())
    assert chosen_settings(config, chosen).get("model.frozen") == wanted and len(cut_stages(chosen, offers).stages) == 3
    assert chosen.train.num_microbatches * chosen.train.microbatch_size == 8


def test_a_host_can_follow_the_plan_for_70b_and_says_what_a_third_card_costs(tmp_path):
    model = [f"model.pretrained={write_config(tmp_path, shape_of('llama-3.3-70b'))}", "data.tokenizer=bytes"]
    config = load(CLUB, [*model, "train.seq_len=2048", *LARGE_STEP], defaults=DEFAULTS)
    memory = int(USABLE_MEMORY * 23.6 * 2**30)  # of an RTX 4090 without a desktop
    offers = [Offer(name, name, "GPU", memory, 1.5e14, 20, on_gpu=True) for name in ("Olga", "Ada", "Bo")]
    chosen, cut, advice = chosen_cut(config, offers[:2], ())
    assert (cut.layout.layers_per_stage, advice) == ([40, 40], [FULL_CARDS])
    assert chosen_settings(config, chosen) == FOR_70B
    _, cut, (advice,) = chosen_cut(config, offers, ())
    assert cut.layout.stages == 3 and advice.startswith("A club without Ada would train 1.")


def test_a_third_home_never_slows_two_down(tmp_path):
    two, three = (planned(tmp_path, "llama-3.3-70b", homes, *LARGE_STEP) for homes in (2, 3))
    assert three.best.layout.stages == 2 and three.best.tokens_per_s >= two.best.tokens_per_s
    assert any("any two people from different stages" in note for note in notes(three))


def test_a_plan_says_when_shorter_rows_would_allow_two_stages(tmp_path):
    plan = planned(
        tmp_path, "llama-3.3-70b", 4, "train.seq_len=8192", "train.num_microbatches=16", "train.microbatch_size=1"
    )
    assert plan.best.layout.stages > 2
    (tmp_path / "run.yaml").write_text(as_yaml(plan.config))
    assert any("train.seq_len=" in settings for settings in load_all_settings(plan, [], str(tmp_path / "run.yaml")))
    assert any(note.startswith("Two stages would be") and "train.seq_len=" in note for note in notes(plan))
    assert any("any two people from different stages" in note for note in notes(plan))


def test_a_chat_is_slower_with_int8_than_with_wider_or_narrower_weights(tmp_path):
    plans = [
        planned(tmp_path, "llama-3.1-8b", 2, f"model.frozen={one}", "serve.max_drafts=0")
        for one in ("int8", "model", "nf4")
    ]
    int8, wide, nf4 = (one.chat_tokens_per_s for one in plans)
    assert int8 < wide < nf4 < 1 / 0.05, "a token takes at least one round trip"
    assert "int8 is widened" in next(chat_speed(plans[0]))


def test_six_bits_are_taken_where_int8_does_not_fit_and_a_chat_stays_readable(tmp_path):
    model = [f"model.pretrained={write_config(tmp_path, shape_of('llama-3.1-8b'))}", "data.tokenizer=bytes"]
    config = load(CLUB, [*model, "train.seq_len=512"], defaults=DEFAULTS)

    def chosen(gib):
        offers = [Offer(name, name, "GPU", int(gib * 2**30), 3e13, 20, on_gpu=True) for name in ("Olga", "Ada")]
        return fitted_to(config, offers, ()).model.frozen

    kinds = [chosen(gib) for gib in (7.5, 7, 6.5, 6, 5.5, 5)]
    assert list(dict.fromkeys(kinds)) == ["int8", "int6", "nf4"]


def test_a_chat_with_70b_counts_the_drafts_that_the_shipped_config_chooses_if_they_fit(tmp_path):
    drafted, plain = (planned(tmp_path, "llama-3.3-70b", 3, *one) for one in ((), ["serve.draft_model="]))
    assert 1.3 < drafted.chat_tokens_per_s / plain.chat_tokens_per_s < 1 / (1 - 0.7)
    (_, sentence), (_,) = chat_speed(drafted), chat_speed(plain)
    assert all(part in sentence for part in ("Llama-3.2-1B-Instruct", "70%", "2.5 GB"))
    full = planned(tmp_path, "llama-3.3-70b", 2, "serve.cache_mb=3000")
    assert "no room" in list(chat_speed(full))[1]


@pytest.mark.parametrize(("shape", "wanted"), [("qwen3-32b", "published"), ("llama-3.3-70b", "nf4")])
def test_a_model_in_fp8_stays_so_unless_only_rounding_it_again_lets_it_fit(tmp_path, shape, wanted):
    path = write_config(tmp_path, shape_of(shape)) / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"quantization_config": {"quant_method": "fp8"}}))
    config = load(
        CLUB, [f"model.pretrained={tmp_path}", "data.tokenizer=bytes", "train.seq_len=512"], defaults=DEFAULTS
    )
    offers = [Offer(name, name, "GPU", 24 << 30, 1e14, 20, on_gpu=True) for name in ("Olga", "Ada")]
    chosen = fitted_to(config, offers, ())
    assert chosen.model.frozen == wanted and len(cut_stages(chosen, offers).stages) == 2
