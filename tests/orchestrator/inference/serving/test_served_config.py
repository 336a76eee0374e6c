"""`tessera serve` needs nothing but the model, and gives the text of `tessera generate`."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from actors.inference.serving_setup import kept_channels, max_context
from actors.shards.memory_fit import participant_memory
from actors.shards.storage.part_saver import load_checkpoint
from orchestrator.artifacts.export.generation import load_model
from orchestrator.cli.main import main
from orchestrator.config.given import verbatim
from orchestrator.config.loading import shared_values
from orchestrator.inference.serving.served_config import served_config
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.participants.run_settings import shared_settings
from orchestrator.run.participants.specs import initial_specs
from orchestrator.run.preparation.resolve import resolve_config
from sharding.model.sampling import GREEDY
from tessera.own_parts import prepared
from tests.orchestrator.artifacts.export.conftest import own_folders as own_folders
from tests.orchestrator.artifacts.export.runs import SMALL, base_model, train
from tests.orchestrator.config.resolved import load_resolved
from tests.sharding.generation.pipeline import answers, serving_engines

PROMPT = [5, 9, 200, 31, 7, 7, 64]


def resolved(source, *settings, path=None):
    """Return the specs of the participants. Nothing is said about settings that only training has."""
    news = []
    config = resolve_checkpoint(resolve_config(prepared(served_config(source, path, settings))), news.append)
    assert {type(event).__name__ for event in news} <= {"ResumedFromCheckpoint"}
    return config, initial_specs(config)


def answer_of(specs):
    spec = specs[0]
    engines = serving_engines(spec.model, len(specs), kept_channels(spec))
    resumed = spec.checkpoint.resumed
    for stage, engine in enumerate(engines) if resumed else ():
        load_checkpoint(
            engine, (spec.checkpoint.resume, resumed.timeline, resumed.commit), stage, len(specs), reads=True
        )
    return answers(engines, [PROMPT], 12)[0]


def generated(**options):
    model = load_model("kept", **options)
    return list(type(model)(**vars(model) | {"end_ids": ()}).tokens(PROMPT, 12, GREEDY))


@pytest.mark.slow
def test_a_model_of_transform_is_served_in_another_layout_without_its_corpus():
    train(
        *SMALL,
        "model.hidden_size=64",
        "codec.name=transform",
        "codec.ratio=32",
        "data.tokenizer=bpe",
        "data.vocab_size=300",
    )
    Path("corpus.txt").unlink()
    Path("run.yaml").write_text(
        "run_id: a-run\ndata: {source: corpus.txt}\n"
        "checkpoint: {url: kept, resume: older, resume_commit: 1}\nlayout: {stages: 3}"
    )
    config, specs = resolved("", path="run.yaml")
    assert (len(specs), config.run_id, config.checkpoint.url, max_context(specs[0])) == (3, "a-run-serve", "", 24)
    assert kept_channels(specs[0])
    assert answer_of(specs) == generated()
    guest = load_resolved(
        None,
        [f"data.fingerprint='{config.data.fingerprint}'"],
        stored=[verbatim(shared_settings(specs[0].config_text))],
    )
    assert shared_values(guest) == shared_values(config)


@pytest.mark.slow
def test_adapters_are_served_with_their_base_and_a_full_fine_tuning_without_it(capsys):
    base = base_model("qwen2.5")
    train(f"model.pretrained={base}", "model.lora_rank=2")
    _, specs = resolved("kept")
    assert answer_of(specs) == generated() != generated(trained=False)
    _, specs = resolved(base, "layout.stages=2", "layout.max_model_share=1")
    assert (answer_of(specs), max_context(specs[0])) == (generated(trained=False), 256)
    assert participant_memory(specs[0]).machine.optimizer_state == 0
    train(f"model.pretrained={base}", url="full")
    shutil.rmtree(base)
    assert len(resolved("full")[1]) == 2
    assert main(["serve", "kept"]) == 2
    assert "--base" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "word"),
    [
        (["serve"], "Name what to serve"),
        (["serve", "layout.stages=2"], "Name what to serve"),
        (["serve", "model.pretrained=a/b", "data.source=texts"], "Name what to serve"),
        (["serve", "nothing-there"], "no such folder"),
        (["simulate", "serve.only=true", "local.data_parallel=2"], "tensor_parallel"),
        (["simulate", "serve.only=true", "checkpoint.url=x"], "no checkpoints"),
    ],
)
def test_what_cannot_be_served_is_refused_in_one_line(arguments, word, capsys):
    assert main(arguments) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert word in line


@pytest.mark.slow
def test_a_checkpoint_is_served_with_the_drafts_that_its_config_has_left_to_the_plan():
    train(*SMALL, "serve.draft_model=auto")
    chosen = [served_config("kept", None, one).serve.draft_model for one in ([], ["serve.draft_model="])]
    assert chosen == ["auto", ""]
