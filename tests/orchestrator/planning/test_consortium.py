"""The plan of several labs, and the cut that their host makes."""

from __future__ import annotations

import json
import re
import shlex
from dataclasses import replace

import pytest

from actors.interface.overrides import settings_of
from actors.interface.spec import ParticipantSections
from actors.shards.memory_fit import member_memory, stage_memory
from benchmarks.large.shapes import shape_of, write_config
from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.planning.consortium import labs_outlook
from orchestrator.planning.figures import participant_figures
from orchestrator.planning.lab_jobs import lab_jobs
from orchestrator.planning.lab_needs import lab_needs
from orchestrator.planning.layouts.placement import stages_of
from orchestrator.planning.limits import Resource, bound_of
from orchestrator.planning.offers import Offer, chosen_cut, cut_stages
from orchestrator.planning.planner import make_plan
from orchestrator.planning.queue_gain import planned_cuts
from orchestrator.planning.text.labs import labs_rows
from orchestrator.planning.text.sentences import best_settings, notes
from sharding.plan.gradient_sums import gradient_sums
from sharding.plan.keeping import room_on_card
from sharding.plan.partition import share
from sharding.plan.splits import Degrees
from sharding.sections import Sections
from tests.orchestrator.planning.printed import printed

pytestmark = pytest.mark.slow

RUN = ["model.preset=8b", "model.num_layers=6", "model.vocab_size=32000", "local.dtype=auto", "codec.name=quantized"]
RUN += ["local.activation_checkpointing=auto", "train.seq_len=4096", "train.microbatch_size=2", "train.steps=30000"]
RUN += ["train.num_microbatches=64", "layout.stages=2", "layout.replicas=1"]
EXACT = ["averaging.interval=1", "averaging.bits=32"]
BOX = "{gpu: rtx-4090, gpus: 2}"


def sites(count=3, mbps=10_000, more="", machines=BOX):
    line = f"up_mbps: {mbps}, down_mbps: {mbps}, round_trip_ms: 20"
    return f"sites:\n- {{name: lab, count: {count}, {line}, {more}machines: [{machines}]}}\n"


def plan_of(folder, text, *arguments):
    (folder / "labs.yaml").write_text(text)
    arguments = [*EXACT, *arguments]
    return make_plan(load(None, [*RUN, *arguments]), str(folder / "labs.yaml"), 0, arguments, given=())


def assert_starts_on(cards, card_gib, settings):
    """The settings load, and each shard passes the check that it makes at its start."""
    config = load(None, [*RUN, *shlex.split(settings)])
    for stage in stages_of(config.layout.layers_per_stage):
        local = settings_of(config.local, "", stage.index, 0)
        needed = stage_memory(Sections(**Sections.taken_from(config, local=local)), stage, on_gpu=True)
        assert local.world_size <= cards and needed.gpu.total <= card_gib * 2**30


def test_the_plan_begins_with_the_gain_and_train_accepts_all_that_it_prints(tmp_path):
    plan = plan_of(tmp_path, sites(more="time_share: 0.7, "))
    lines = printed(plan).splitlines()
    assert [line.split("  ")[0] for line in lines[2:9]] == [
        "Gain",
        "Without queues",
        "Together",
        "One lab",
        "Bound",
        "Jobs",
        "Whole replicas",
    ]
    assert [line.split()[:4] for line in lines if line.startswith("lab-1")][-1] == ["lab-1", "1", "2", "1"]
    alternatives = [line.partition(": ")[2] for line in lines if line.startswith(("The lab alone:", "Whole replicas:"))]
    assert len(alternatives) == 2 and "model." not in alternatives[0]
    alternatives += [line.partition(": ")[2] for line in lines if line.startswith("A smaller model")]
    for settings in (best_settings(plan), *alternatives):
        assert_starts_on(2, 24, settings)

    outlook = labs_outlook(plan)
    assert 1 < outlook.gain <= outlook.gain_same_run
    with_saves = plan.best.tokens / (plan.best.forecast.seconds + plan.best.saving_s)
    assert outlook.gain_same_run == pytest.approx(with_saves / outlook.alone_same_run.tokens_per_s, rel=0.01)
    # Jobs that never gave their GPUs back would meet for 34 % of the time.
    assert 0.1 < outlook.queues.overlap < 0.2 and f"{100 * outlook.queues.overlap:.1f} % of the speed" in lines[2]
    assert outlook.queues.gain == pytest.approx(outlook.gain * outlook.queues.overlap / 0.7)
    assert outlook.queues.gain_if_aligned == pytest.approx(outlook.gain)
    assert outlook.whole_replicas.speed < 1 and 100 < outlook.whole_replicas.faster_below_mbps < 10_000


def test_on_slow_lines_the_plan_says_that_whole_replicas_are_faster(tmp_path, capsys):
    (tmp_path / "labs.yaml").write_text(sites(mbps=100))
    assert main(["plan", "--participants", str(tmp_path / "labs.yaml"), "--json", *RUN, *EXACT]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["labs"]["gain"] < 1 < found["labs"]["whole_replicas"]["speed"]
    assert found["labs"]["whole_replicas"]["interval"] > 1 and found["labs"]["queues"]["is_assumed"]
    assert found["participants"][0]["degrees"].keys() >= {"tensor_parallel", "zero_stage"}


def test_the_boxes_of_a_site_are_neighbours_and_hold_one_share_together(tmp_path):
    plan = plan_of(tmp_path, sites(2, 2500, machines=f"{BOX}, {BOX}"))
    layout = plan.best.layout
    names = [plan.participants[group[0]].site.name for group in layout.groups]
    assert len(plan.best.members) == 4 and sorted(names) in (names, names[::-1])
    stages = zip(stages_of(layout.layers), names, strict=True)
    held = sum(share(plan.costs.model, stage) for stage, name in stages if name == names[0])
    assert held == pytest.approx(0.5, abs=0.001)


def test_degrees_on_the_command_line_stay_and_a_measured_bus_counts(tmp_path):
    def speed(bus_gbps):
        text = f"- {{count: 2, gpu: rtx-4090, gpus: 2, bus_gbps: {bus_gbps}}}"
        plan = plan_of(tmp_path, text, "local.tensor_parallel=2")
        assert {use.degrees.tensor_parallel for use in plan.best.boxes} == {2}
        return plan.best.tokens_per_s

    assert speed(20) < 0.6 * speed(2000)


def test_a_config_without_degrees_uses_one_card_of_a_box(tmp_path):
    plan = plan_of(tmp_path, "- {count: 2, gpu: h100, gpus: 8}")
    assert [use.degrees.cards for use in plan.configured.boxes] == [1, 1]
    assert [use.degrees.cards for use in plan.best.boxes] == [8, 8]
    assert plan.configured.tokens_per_s < plan.best.tokens_per_s


def test_a_plan_names_what_it_ignores_of_the_file_and_counts_main_memory(tmp_path):
    plan = plan_of(tmp_path, "- {count: 2, gpu: h100, stay_hours: 1}\n- {gpu: h200, main_memory_gib: 0.1}")
    assert sum("ignores stay_hours" in note for note in notes(plan)) == 1
    assert sorted(plan.best.members) == [0, 1]
    alone = plan_of(tmp_path, sites(1, more="time_share: 0.5, ", machines=BOX), "layout.max_model_share=1")
    assert all(key in " ".join(alone.ignored) for key in ("time_share", "up_mbps", "round_trip_ms"))


def test_an_open_run_prints_degrees_only_for_the_boxes_of_its_lab(tmp_path):
    homes = "contributors: [{count: 6, gpu: rtx-4090, up_mbps: 500}]"
    lab = "lab: {machines: [{count: 2, gpu: rtx-4090, gpus: 2, main_memory_gib: 200}]}"
    plan = plan_of(tmp_path, f"{lab}\n{homes}", "layout.reserved_stages=[-1]", "layout.max_model_share=0.6")
    local = load(None, [*RUN, *shlex.split(best_settings(plan))]).local
    assert (local.world_size, local.overrides) == (2, [])
    assert lab_needs(plan).machines == 2


def test_cards_that_are_known_only_by_their_speed_form_a_box_too(tmp_path):
    one, eight = (plan_of(tmp_path, f"- {{count: 2, tflops: 100, memory_gib: 24, gpus: {gpus}}}") for gpus in (1, 8))
    assert 4 < eight.best.tokens_per_s / one.best.tokens_per_s < 8


def offers(*up_mbps, **more):
    flops = 2 * 0.75 * 165e12
    return [
        Offer(name, name, "NVIDIA GeForce RTX 4090", 40 << 30, flops, up, on_gpu=True, cards=2, **more)
        for name, up in zip("abcd", up_mbps, strict=False)
    ]


def hosted(*arguments):
    return load(None, [*RUN, "layout.stages=1", *arguments])


def test_the_host_of_labs_cuts_as_the_plan_does(tmp_path):
    plan = plan_of(tmp_path, sites())
    _, cut, advice = chosen_cut(hosted(), offers(10_000, 10_000, 10_000), ())
    assert tuple(cut.layout.layers_per_stage) == plan.best.layout.layers and not advice
    assert cut.seconds <= 1.05 * plan.best.forecast.seconds and cut.degrees["a"].cards == 2


def test_a_lab_whose_line_would_slow_all_is_left_out_and_named_unless_it_is_the_host():
    _, cut, (advice,) = chosen_cut(hosted(), offers(10_000, 50, 10_000), ())
    assert cut.stages.keys() == {"a", "c"} and "No stage goes to b" in advice
    assert "a" in cut_stages(hosted(), offers(50, 10_000, 10_000)).stages


def test_homes_and_labs_with_unknown_lines_all_get_a_stage():
    assert len(cut_stages(hosted("averaging.interval=16"), offers(10_000, 50, 10_000)).stages) == 3
    assert cut_stages(hosted(), offers(0, 0, 0)).layout.layers_per_stage == [2, 2, 2]


def test_a_member_is_checked_with_the_degrees_of_its_own_offer():
    small = [replace(offer, memory_bytes=24 << 30) for offer in offers(10_000, 10_000)]
    shared = Degrees(tensor_parallel=2)
    assert cut_stages(hosted(), [replace(offer, degrees=shared) for offer in small]).degrees["b"] == shared
    assert cut_stages(hosted(), [small[0], replace(small[1], degrees=Degrees())]).covered < 1


def test_the_plan_keeps_the_replicas_that_the_labs_ask_for_as_their_founding_does(tmp_path):
    assert plan_of(tmp_path, sites(4, 1000)).best.layout.replicas == 1
    assert [one.layout.replicas for one in plan_of(tmp_path, sites(4, 1000), "layout.replicas=2").layouts] == [2]
    with pytest.raises(ConfigError, match=r"2 replicas in every stage.*layout.replicas=1"):
        plan_of(tmp_path, sites(3), "layout.replicas=2")
    assert plan_of(tmp_path, sites(3), "layout.replicas=1").best.layout.replicas == 1


def test_the_shipped_labs_keep_their_speed_and_their_memory_on_real_cards():
    run = str(RUN_CONFIGS / "labs.yaml")
    plan = make_plan(load(run), str(RUN_CONFIGS / "labs.participants.yml"), 0, EXACT, given=())
    config = load(run, [*shlex.split(best_settings(plan)), "checkpoint.url=kept"])
    for stage, figures in zip(stages_of(plan.best.layout.layers), participant_figures(plan.best, plan), strict=True):
        local = settings_of(config.local, "", stage.index, 0)
        job = ParticipantSections(**ParticipantSections.taken_from(config, local=local))
        needed = member_memory(job, stage, on_gpu=True)
        assert gradient_sums(config.model, stage, local, room_on_card(23.5 * 2**30, needed.gpu.total)).is_whole
        assert figures.main_memory_gib * 2**30 == needed.machine.total * local.world_size


def test_a_stage_that_would_fit_only_the_data_sheet_is_refused(tmp_path):
    larger = ["model.num_layers=40", "local.offload=none", "layout.max_model_share=1", "model.vocab_size=128256"]
    with pytest.raises(ConfigError, match="No layout fits"):
        plan_of(tmp_path, "- {gpu: l40s, gpus: 4}", *larger)


def test_saves_and_starts_cost_time_and_a_larger_stage_needs_a_longer_notice(tmp_path):
    rare, often = (plan_of(tmp_path, sites(2), f"train.local_snapshot_interval={steps}") for steps in (1000, 1))
    assert often.seconds(often.best) > 1.01 * rare.seconds(rare.best)
    small = lab_jobs(rare)
    large = lab_jobs(plan_of(tmp_path, sites(2, machines="{gpu: h100, gpus: 8}"), "model.num_layers=32"))
    assert large.state_bytes == pytest.approx(12 * 3.62e9, rel=0.02)
    assert small.save_s < small.notice_s < large.save_s < large.notice_s < 2 * large.save_s
    assert 0.9 < large.training_share_4h < small.training_share_4h < small.training_share_24h < 1


CUTS = ["layout.majority_cuts=true", "layout.max_model_share=0.52", "model.num_layers=12", "serve.after_training=false"]


def first_lines(plan):
    return dict(labs_rows(plan, labs_outlook(plan)))


def test_the_plan_begins_with_the_gain_under_the_labs_shares_of_time(tmp_path):
    labs = sites(4, more="time_share: 0.7, ")
    waiting, switching = (first_lines(plan_of(tmp_path, labs, *settings)) for settings in (CUTS[1:], CUTS))
    one_cut, with_cuts, reserved = (
        float(line.split()[0]) for line in (waiting["Gain"], switching["Gain"], switching["Without queues"])
    )
    # Four jobs that each wait for 90 minutes rarely meet. `test_replay.py` holds such shares against the replay.
    assert (one_cut / reserved, with_cuts / reserved) == pytest.approx((0.075, 0.48), abs=0.02)
    assert "layout.majority_cuts" in waiting["Gain"] and "mesh.max_idle_s" in waiting["Gain"]
    assert next(iter(switching)) == "Gain" and training_share(switching) == pytest.approx(0.43, abs=0.02)


def test_labs_whose_centres_let_jobs_wait_are_nearly_independent(tmp_path):
    rows = first_lines(plan_of(tmp_path, sites(4, more="time_share: 0.7, "), *CUTS, "mesh.max_idle_s=0"))
    assert "pay" not in rows["Gain"] and training_share(rows) == pytest.approx(0.7**4 + 4 * 0.7**3 * 0.3, abs=0.02)


def training_share(rows):
    return float(re.search(r"holds for (\S+) % of the time", rows["Cuts"])[1]) / 100


@pytest.mark.parametrize(
    ("setting", "need"),
    [
        ("train.seed=1", ""),
        ("serve.after_training=true", "serve.after_training=false"),
        ("codec.name=transform", "codec"),
    ],
)
def test_the_plan_denies_cuts_only_where_the_founding_does_and_names_what_is_unmet(tmp_path, setting, need):
    cuts = first_lines(plan_of(tmp_path, sites(4), *CUTS[:-1], setting))["Cuts"]
    assert f"which needs {need}" in cuts and "one node" not in cuts if need else "one of 5 cuts" in cuts


def test_the_plan_counts_the_cuts_of_a_pretrained_model(tmp_path):
    model = [f"model.pretrained={write_config(tmp_path, shape_of('llama-3.1-8b'))}", "data.tokenizer=bytes"]
    (tmp_path / "labs.yaml").write_text(sites(4, machines="{gpu: h100, gpus: 2}"))
    settings = [*model, *CUTS[:2], "codec.name=dense", "layout.replicas=1"]
    plan = make_plan(load(None, settings), str(tmp_path / "labs.yaml"), 0, settings, given=())
    assert "may hold these shares" in first_lines(plan)["Cuts"]


@pytest.mark.parametrize(
    ("labs", "reason"),
    [
        (sites(3, more="time_share: 0.7, "), "enough labs have their GPUs for only"),
        (sites(4, more="time_share: 0.3, "), "enough labs have their GPUs for only 1.0 %"),
        (sites(4, 1000, "time_share: 0.7, ", "{gpu: h100, gpus: 2}"), "the bandwidth is too low"),
    ],
    ids=["three labs", "small shares", "fast cards on slow lines"],
)
def test_the_plan_says_why_queues_do_not_pay(tmp_path, labs, reason):
    gain = first_lines(plan_of(tmp_path, labs, *CUTS))["Gain"]
    assert reason in gain and ("does not pay" in gain or "hardly pays" in gain)


def test_no_gain_is_promised_from_cuts_that_a_founding_would_refuse(tmp_path):
    plan = plan_of(tmp_path, sites(4, more="time_share: 0.7, "), *CUTS, "codec.name=transform", "codec.ratio=4")
    assert labs_outlook(plan).queues.switching is None and "does not count" in first_lines(plan)["Cuts"]


def unequal(*labs):
    """Return a file of sites, each of which is given as its share of time and its box."""
    line = "up_mbps: 10000, down_mbps: 10000, round_trip_ms: 20"
    rows = (
        f"- {{name: {name}, {line}, time_share: {time_share}, machines: [{box}]}}\n"
        for name, (time_share, box) in zip("abcd", labs, strict=False)
    )
    return f"sites:\n{''.join(rows)}"


def test_the_plan_counts_the_cuts_although_replicas_with_local_steps_would_be_faster(tmp_path):
    (tmp_path / "labs.yaml").write_text(sites(4, 1000, "time_share: 0.7, ", "{gpu: h100, gpus: 2}"))
    plan = make_plan(load(None, [*RUN, *CUTS]), str(tmp_path / "labs.yaml"), 0, CUTS, given=())
    assert not plan.chosen.averaging.has_local_steps
    assert training_share(first_lines(plan)) == pytest.approx(0.43, abs=0.02)
    assert "layout.majority_cuts=false" in notes(plan)[-1] and "people" not in " ".join(notes(plan))


def test_the_days_and_the_gain_without_queues_are_those_of_the_cut_that_trains(tmp_path):
    plan = plan_of(tmp_path, unequal((0.7, "{gpu: h100, gpus: 2}"), *[(0.7, BOX)] * 2), *CUTS)
    outlook = labs_outlook(plan)
    first = planned_cuts(plan).cuts[0]
    steps = plan.tokens / plan.best.tokens
    assert outlook.days == pytest.approx(steps * first.step_s / 86_400)
    assert outlook.gain == pytest.approx(outlook.alone.days / outlook.days, rel=0.02)
    rows = dict(labs_rows(plan, outlook))
    assert "Their fastest cut" in rows["Together"] and "times as fast as those of another" in rows["Gain"]
    assert "layout.max_model_share leaves some majorities without a cut" in rows["Gain"]


def test_labs_that_reserve_the_same_hours_go_on_without_one_that_rarely_has_cards(tmp_path):
    queues = labs_outlook(plan_of(tmp_path, unequal(*[(0.7, BOX)] * 3, (0.01, BOX)), *CUTS)).queues
    assert 1.5 * queues.gain < queues.gain_if_aligned < 3


def test_the_cuts_are_shown_for_a_model_that_fits_no_lab(tmp_path, monkeypatch):
    monkeypatch.setattr("orchestrator.planning.consortium.best_alone", lambda *_, **__: None)
    rows = first_lines(plan_of(tmp_path, sites(4, more="time_share: 0.7, "), *CUTS))
    assert "No lab can" in rows["Gain"] and "may hold these shares" in rows["Cuts"]


def test_slow_lines_are_named_if_they_limit_the_cuts_but_not_the_best_layout(tmp_path):
    with_h100s = (RUN_CONFIGS / "labs.participants.yml").read_text().replace("rtx-4090", "h100")
    (tmp_path / "labs.yaml").write_text(with_h100s.replace("10000", "5000"))  # below what a processor carries
    plan = make_plan(load(str(RUN_CONFIGS / "labs.yaml")), str(tmp_path / "labs.yaml"), 0, (), given=())
    gain = first_lines(plan)["Gain"]
    assert "does not pay" in gain and "the bandwidth is too low" in gain


def test_labs_of_unequal_size_get_cuts_and_the_plan_shows_only_these(tmp_path):
    plan = plan_of(tmp_path, unequal((0.7, f"{BOX}, {BOX}"), *[(0.7, BOX)] * 3), *CUTS)
    text = printed(plan)
    assert "4 labs with 5 nodes" in text and "does not count" not in text
    assert re.search(r"^a, b, c .* compute", text, re.MULTILINE) and re.search(r"^b, c, d ", text, re.MULTILINE)
    assert "microbatches" not in text.partition("The lab alone:")[0] and "One step" not in text
    shares = re.search(r"shares of the model: a (\S+) %, b", text)
    assert 40 < float(shares[1]) <= 52.1, "the share counts both nodes"
    assert re.search(r"main memory: a \S+ GB, b", text)


FAST = "{gpu: h100, gpus: 8}"


@pytest.mark.parametrize(
    ("labs", "resource"),
    [
        (sites(2), Resource.GPUS),
        (sites(2, 1000, machines=FAST), Resource.BANDWIDTH),
        (sites(2, 100_000, "network_mbps: 1000, ", FAST), Resource.NETWORK),
        (sites(2, 100_000, "network_mbps: 100000, relayed: true, ", FAST), Resource.RELAY),
    ],
    ids=lambda value: value.name if isinstance(value, Resource) else "",
)
def test_the_bound_is_what_really_carries_too_little(tmp_path, labs, resource):
    plan = plan_of(tmp_path, labs)
    assert bound_of(plan.best, plan.participants).resource is resource


def test_a_deeper_model_is_proposed_only_where_traffic_leaves_the_gpus_idle_and_it_is_as_fast_as_promised(tmp_path):
    slow = sites(2, 2000, machines="{gpu: h100, gpus: 2}")
    deeper = labs_outlook(plan_of(tmp_path, slow)).deeper
    followed = plan_of(tmp_path, slow, f"model.num_layers={deeper.layers}")
    assert deeper.layers > 6 and deeper.work > 1.25
    assert followed.best.tokens_per_s == pytest.approx(deeper.tokens_per_s, rel=0.03)
    assert labs_outlook(plan_of(tmp_path, sites(2))).deeper is None
