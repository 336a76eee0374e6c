"""Each setting that a user has given and that does not take effect gets one line."""

from __future__ import annotations

import io
import json
from dataclasses import replace

import pytest

from actors.run_events.settings import SettingNotApplied
from orchestrator.club.folder.settings import DEFAULTS
from orchestrator.config.loading import load
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.environment.output.console import PlainConsole
from orchestrator.inference.config_hooks import unused_in_serving
from orchestrator.run.preparation.data_sizes import with_possible_objective
from orchestrator.run.preparation.replaced_settings import replaced_settings
from orchestrator.run.preparation.resolve import founding_notes, resolve_config
from orchestrator.run.preparation.unused_settings import unused_by_command, unused_settings
from sharding.block_layers import BlockKind, BlockLayers
from tests.orchestrator.club.homes import write_chats
from tests.orchestrator.config.resolved import load_resolved

KEPT = "checkpoint.url=kept"
OPEN = "layout.reserved_stages=[-1]"
ANSWERS = "serve.while_training=true"

# The setting, those beside which it has no effect, and those beside which it has.
CASES = [
    ("model.lora_alpha=32", "", None),
    ("model.lora_targets=[k_proj]", "", None),
    ("model.rope_factor=2", "model.rope_scaling=none", "model.rope_scaling=linear"),
    ("model.rope_original_positions=64", "model.rope_scaling=linear", "model.rope_scaling=yarn"),
    ("model.rope_high_freq_factor=8", "model.rope_scaling=yarn", "model.rope_scaling=llama3"),
    ("optimizer.min_lr_ratio=0", "optimizer.schedule=constant", ""),
    ("optimizer.momentum=0.9", "", "optimizer.name=sgd"),
    ("optimizer.beta2=0.99", "optimizer.name=sgd", "optimizer.name=muon"),
    ("optimizer.muon_momentum=0.8", "", "optimizer.name=muon"),
    ("codec.ratio=8", "codec.name=dense", "codec.name=dense codec.overrides=[{who:boundary-1,name:transform}]"),
    ("codec.forward=int4", "codec.name=dense", ""),
    ("codec.dtype=bf16", "codec.name=quantized", ""),
    ("codec.rotate=true", "codec.name=transform", "codec.name=transform codec.ratio=6"),
    ("codec.predicted_ids=9", "codec.name=transform", "codec.name=transform codec.ratio=4"),
    ("codec.calibration_tokens=9", "codec.name=transform", None),
    ("train.dpo_beta=0.5", "", "train.objective=dpo"),
    ("train.pairs=9", "", "train.objective=dpo"),
    ("train.validation_microbatches=2", "train.validate_every=0", ""),
    ("train.schedule=zero-bubble", "local.activation_checkpointing=true", ""),
    ("train.schedule=zero-bubble", "local.activation_checkpointing=auto", "local.activation_checkpointing=false"),
    ("data.vocab_size=500", "", "data.tokenizer=bpe"),
    ("data.tokenizer_revision=main", "", "data.tokenizer=a/b"),
    ("data.field=body", "", "data.source=texts"),
    ("data.encoding=gbk", "", "data.source=texts"),
    ("data.holdout=0.2", "data.validation=held", ""),
    ("data.holdout=0.2", "train.objective=teach", ""),
    ("data.share_mb=0", "", "mesh.hosted=true"),
    ("shares.data_weight=1", "", "mesh.hosted=true"),
    ("layout.holders=2", "", OPEN),
    ("layout.max_model_share=0.6", "layout.stages=1", ""),
    ("public.title=Ours", OPEN, f"{OPEN} public.page=page"),
    ("consensus.check_share=0.1", "layout.stages=1 layout.replicas=3", "layout.stages=2 layout.replicas=3"),
    ("layout.spares=1", "mesh.invitation_dir=invitation", ""),
    ("layout.spares=1", "mesh.hosted=true", ""),
    ("averaging.outer_lr=0.8", "", "averaging.interval=2"),
    ("averaging.outer_momentum=0.5", "", "averaging.interval=2"),
    ("averaging.growth=0", "", "averaging.interval=2"),
    ("checkpoint.keep_hours=4", KEPT, f"{KEPT} checkpoint.keep_every_n=100"),
    ("checkpoint.keep_every_n=120", f"{KEPT} checkpoint.interval=50", f"{KEPT} checkpoint.interval=60"),
    ("checkpoint.trustee_timeout_s=9", "", "checkpoint.trustees=[a]"),
    ("checkpoint.trustee_timeout_s=9", "checkpoint.trustees=[a] mesh.hosted=true", None),
    ("local.sequence_parallel=true", "", "local.overrides=[{who:stage-0,tensor_parallel:2}]"),
    ("local.offload_dir=fast", "local.offload=cpu", "local.offload=disk"),
    ("local.zero_stage=3", "", "local.data_parallel=2"),
    ("local.zero_stage=0", "local.dtype=bf16", ""),
    ("mesh.preemption_url=http://127.0.0.1:1", "", "mesh.preemption_notice=aws"),
    ("mesh.relay_gb_per_day=5", "mesh.relay_mbps=0", ""),
    ("mesh.stage=1", "", "mesh.has_ticket=true"),
    ("mesh.map_port=true", "", "mesh.hosted=true"),
    ("limits.disk_gb=5", "", "mesh.hosted=true"),
    ("limits.cards=2", "mesh.has_ticket=true", f"mesh.has_ticket=true {OPEN}"),
    ("telemetry.live_page_port=7000", "telemetry.live_page=false", ""),
    ("telemetry.wandb_project=ours", "telemetry.wandb=disabled", "telemetry.wandb=offline"),
    ("telemetry.eval_every=10", "", "telemetry.eval_tasks=[piqa]"),
    ("serve.require_keys=true", "", ANSWERS),
    ("serve.lan=true", ANSWERS, "mesh.hosted=true"),
    ("serve.threads=4", ANSWERS, "serve.only=true"),
    ("serve.draft_model=a/b", f"{ANSWERS} serve.max_drafts=0", ANSWERS),
    ("serve.max_context=512", f"{ANSWERS} model.sliding_window=256", ANSWERS),
]


@pytest.fixture(autouse=True)
def own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def config_of(settings):
    return load_resolved(None, [one.replace(":", ": ") if "{" in one else one for one in settings.split()])


def sentences(settings):
    return [note.sentence for note in unused_settings(config_of(settings))]


@pytest.mark.parametrize(("setting", "without_effect", "with_effect"), CASES)
def test_a_setting_without_effect_gets_one_line_with_its_value(setting, without_effect, with_effect):
    (line,) = sentences(f"{setting} {without_effect}")
    assert line.startswith(f"{setting} ") and ", because " in line
    if with_effect is not None:
        assert not sentences(f"{setting} {with_effect}")


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        (f"{KEPT} checkpoint.interval=50 checkpoint.keep_every_n=120", "=120 becomes 600"),
        ("local.zero_stage=0 model.dtype=bf16", "=0 becomes 2"),
        (f"{ANSWERS} model.sliding_window=256 serve.max_context=512", "=512 becomes 256"),
        ("local.overrides=[{who:stage-0,sequence_parallel:true}]", "local.overrides[0].sequence_parallel=true has no"),
        ("train.objective=teach data.mix=[{source:a,weight:3},{source:b}]", "data.mix[].weight=[3, 1] has no"),
    ],
)
def test_the_line_has_the_value_that_takes_the_place(settings, says):
    (line,) = sentences(settings)
    assert says in line


@pytest.mark.slow
@pytest.mark.parametrize("path", sorted(RUN_CONFIGS.glob("*.yaml")), ids=lambda path: path.stem)
def test_a_shipped_config_has_no_such_line(path, monkeypatch):
    # No model is fetched: its config.json decides none of these settings.
    monkeypatch.setattr("orchestrator.config.pretrained._model_settings", lambda config: {})
    config = load(str(path), defaults=DEFAULTS if path.stem in ("labs", "centres") else {})  # only for `tessera host`
    notes = [*unused_settings(config), *unused_by_command("train", config, starts_cluster=False)]
    notes += unused_by_command("reference", config, starts_cluster=False)
    if "club" in path.stem:
        notes += unused_settings(load(str(path), defaults=DEFAULTS))
    with_data = replace(config, data=replace(config.data, source="none"))
    notes += replaced_settings(with_data, with_possible_objective(with_data))
    assert not notes


def test_a_command_names_what_it_has_no_use_for():
    config = load(None, ["ray.dashboard=true", "churn=[join at step 2]"])

    def named(command, starts_cluster):
        return [note.setting for note in unused_by_command(command, config, starts_cluster=starts_cluster)]

    assert [named("reference", True), named("simulate", False), named("simulate", True)] == [
        ["churn"],
        ["ray.dashboard"],
        [],
    ]
    served = unused_in_serving({"codec.name": "quantized", "optimizer.lr": 0.1, "layout.stages": 2})
    assert [note.setting for note in served] == ["codec.name", "optimizer.lr"]


ONE_LENGTH = BlockLayers((BlockKind({"weight": (99_999,)}, {}, False, False, 0),), (0,) * 8, takes_any_length=False)


def started(settings):
    """Return what the start prints."""
    console = PlainConsole(file=io.StringIO())
    resolve_config(config_of(f"data.cache=cache train.seq_len=256 {settings}"), console)
    return console.file.getvalue()


@pytest.fixture
def data(tmp_path):
    write_chats(tmp_path / "chats.jsonl", range(80))
    (tmp_path / "text.txt").write_text(" ".join(f"w{number % 97} {number}" for number in range(2000)))
    pairs = ({"prompt": f"Q{number}?", "chosen": "Yes.", "rejected": "No."} for number in range(40))
    (tmp_path / "pairs.jsonl").write_text("\n".join(map(json.dumps, pairs)))


@pytest.mark.slow
@pytest.mark.usefixtures("data")
@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ("data.packing=true", ""),
        ("data.packing=true model.block=mine", ""),
        (
            f"data.packing=true model.block=mine model.block_layers={ONE_LENGTH.as_text()}",
            "data.packing=true becomes false, because the custom block 'mine'",
        ),
        ("data.packing=true data.source=pairs.jsonl train.objective=dpo", "data.packing=true becomes false"),
        ("data.packing=true data.source=text.txt", "data.packing=true has no effect"),
        ("data.source=pairs.jsonl train.objective=dpo train.pairs=500", "train.pairs=500 becomes 38"),
        ("train.steps=50 train.epochs=2 train.num_microbatches=1", "train.steps=50 becomes 19"),
        ("data.ordinary=[example:ordinary]", "data.ordinary=[example:ordinary] becomes []"),
        ("data.replay=text.txt", "data.replay=text.txt has no effect"),
        ("train.similar_questions=true", "train.similar_questions=true becomes false"),
        ("data.source=text.txt data.tokenizer=bpe data.vocab_size=90000 layout.max_model_share=1", "=90000 becomes "),
    ],
)
def test_the_start_says_what_the_data_or_the_model_have_replaced(settings, says):
    lines = [line for line in started(f"data.source=chats.jsonl {settings}").splitlines() if ", because " in line]
    assert len(lines) == bool(says) and says in "".join(lines)


def test_a_lesson_says_why_it_does_without_ordinary_rows():
    config = load(
        None, ["train.objective=teach", "data.ordinary=[a]", "train.similar_questions=true", "data.source=none"]
    )
    train = replace(config.train, microbatch_size=3)
    asked = replace(config, model=replace(config.model, lora_rank=4), train=train)
    notes = {note.setting: note.sentence for note in replaced_settings(asked, with_possible_objective(asked))}
    assert notes.keys() == {"data.ordinary", "train.similar_questions"}
    assert "an even train.microbatch_size" in notes["data.ordinary"]


@pytest.mark.usefixtures("data")
def test_a_member_hears_of_her_own_settings_and_the_host_of_the_shared_ones(monkeypatch):
    config = config_of("data.source=text.txt data.cache=cache mesh.hosted=true averaging.outer_lr=0.8 limits.cards=2")
    (line,) = founding_notes(config, config)
    assert "averaging.outer_lr=0.8 has no effect" in line
    events = []
    resolve_config(replace(config, mesh=replace(config.mesh, has_ticket=True)), None, events.append)
    assert [one.setting for one in events if isinstance(one, SettingNotApplied)] == ["limits.cards"]


@pytest.mark.parametrize(
    ("setting", "rounds", "is_plain"),
    [("", True, True), ("mesh.profile=lan", False, True), ("codec.ratio=16", False, False)],
)
def test_a_host_hears_what_her_codec_does(setting, rounds, is_plain):
    config = load(None, ["model.preset=8b", "model.vocab_size=256", *setting.split()], defaults=DEFAULTS)
    said = " ".join(founding_notes(config, config))
    assert ("rounded to 8 bits" in said, "no plain Llama" not in said) == (rounds, is_plain)
