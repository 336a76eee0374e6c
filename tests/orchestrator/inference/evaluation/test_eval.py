"""A sealed model gets the scores on its stages that lm-eval and transformers give its export and its base model."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from pathlib import Path

import lm_eval
import pytest
import torch
import transformers
from lm_eval.tasks import TaskManager

from actors.inference.serving.grants import ScoreRules
from actors.inference.serving_setup import score_rules
from checkpoint.sealing.stored_keys import load_keys
from orchestrator.artifacts.export import saved_model
from orchestrator.artifacts.export.export import export_model
from orchestrator.artifacts.export.generation import load_model
from orchestrator.cli.main import main
from orchestrator.cli.parser import parse_arguments
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.console import PlainConsole
from orchestrator.inference.evaluation.grants import read_grant
from orchestrator.inference.evaluation.runner import evaluate
from orchestrator.inference.evaluation.targets import served_target
from orchestrator.inference.gateway.vocabulary import Vocabulary
from orchestrator.trustees.key_folder import KeyFolder
from tests.actors.inference.serving.engine_world import EngineWorld
from tests.orchestrator.inference.gateway.support import serving
from tests.releases.conftest import only
from tests.releases.conftest import release as release
from tests.sharding.generation.pipeline import serving_engines

pytestmark = pytest.mark.slow
sealed = only("b4e46d0/lora")
KINDS = {
    "choice": (
        "multiple_choice",
        ["acc", "acc_norm", "brier_score"],
        {"doc_to_choice": "choices", "doc_to_target": "right"},
    ),
    "rolling": ("loglikelihood_rolling", ["bits_per_byte"], {"doc_to_text": "", "doc_to_target": "{{text * 3}}"}),
    "writing": ("generate_until", ["chrf"], {"generation_kwargs": {"until": ["\n"], "max_gen_toks": 4}}),
}
WINDOW = 40


def write_tasks(folder):
    """Write a task of each kind; return the options that run them."""
    folder.mkdir()
    rows = [{"text": f"What is {n} times {n}?", "choices": ["a", "b", "c", "Paris"], "right": n % 3} for n in range(4)]
    (folder / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    for name, (kind, metrics, more) in KINDS.items():
        data = {"data_files": {"test": str(folder / "rows.jsonl")}, "cache_dir": str(folder / "cache")}
        task = {"task": name, "dataset_path": "json", "dataset_kwargs": data, "test_split": "test", "output_type": kind}
        task |= {"doc_to_text": "text", "doc_to_target": "text", "metric_list": [{"metric": one} for one in metrics]}
        (folder / f"{name}.yaml").write_text(json.dumps(task | more))
    return ["--tasks", ",".join(KINDS), "--include-path", str(folder), "--window", str(WINDOW)]


def harness_scores(folder, model="hf", tasks=KINDS, **arguments):
    manager = TaskManager(include_path=str(folder), include_defaults=False)
    arguments = {"max_length": WINDOW, "dtype": "float32", "device": "cpu"} | arguments
    found = lm_eval.simple_evaluate(model, arguments, list(tasks), task_manager=manager, bootstrap_iters=0)["results"]
    return {(task, metric): found[task][f"{metric},none"] for task in tasks for metric in KINDS[task][1]}


@pytest.fixture
def local_datasets(monkeypatch):
    """The library would report each load to its makers, even that of a local file."""
    monkeypatch.setenv("HF_UPDATE_DOWNLOAD_COUNTS", "0")
    monkeypatch.setattr("datasets.config.HF_UPDATE_DOWNLOAD_COUNTS", False)


@pytest.fixture
def saved(release, monkeypatch, local_datasets):
    """Open the checkpoint with the keys of two trustees, and export it."""

    def keys(store, manifest):
        shares, trustees = load_keys(store, manifest), [KeyFolder.load(name).key for name in ("ada", "bo")]
        return shares.combine({shares.number_of(one.public): shares.shares_of(one) for one in trustees})

    monkeypatch.setenv("XDG_STATE_HOME", str(release / "state"))
    monkeypatch.setattr(saved_model, "own_keys", keys)
    export_model(opened := saved_model.open_saved_model("store"), release / "export", dtype="fp32")
    return opened


@sealed
def test_tasks_score_the_same_through_the_stages_once_two_trustees_have_granted_it(saved, tmp_path):
    engines, trained = serving_engines(saved.base, 2), dict(load_model(saved).module.named_parameters())
    for engine in engines:
        engine.load_named_state((one, trained[one.name.removeprefix("model.")]) for one in engine.state_inventory())
    seal, vocabulary = saved.manifest.seal, Vocabulary(saved.tokenizer, saved.end_ids, True)
    rules = ScoreRules(False, seal.owner, seal.training, seal.trustees, seal.threshold)  # as if the head were trained
    world = EngineWorld(engines, vocabulary, scores=rules, has_base=True)
    for name in world.nodes:
        world.change(name, newest=6, held=6)
    options = parse_arguments(["eval", "--run", *write_tasks(tasks := tmp_path / "tasks")])

    def signed_and_evaluated(key):
        assert main(["trustee", "grant", "store", "--tokens", "5000", "--key", key]) == 0
        with asyncio.Runner() as runner:
            return evaluate(
                served_target(world, runner, vocabulary, read_grant(Path("scores.grant"))), options, PlainConsole()
            )

    with pytest.raises(ValueError, match="of 2 trustees, and has 1"):
        signed_and_evaluated("ada")
    assert main(["trustee", "grant", "store", "--tokens", "50", "--key", "bo"]) == 2, "it signs only what it has typed"
    figures, expected = signed_and_evaluated("bo"), harness_scores(tasks, pretrained="export")
    base = harness_scores(tasks, pretrained=saved.base.pretrained, tokenizer="export")
    assert {(one.task, one.metric): one.value for one in figures} == pytest.approx(expected, 1e-5)
    assert {(one.task, one.metric): one.base for one in figures} == pytest.approx(base, 1e-5) != expected
    with serving(tmp_path, stages=world, vocabulary=vocabulary) as served:
        api = {"base_url": f"{served.url}/completions", "pretrained": "our/model", "tokenizer": "export"}
        header = {"X-Tessera-Grant": Path("scores.grant").read_text().strip()}
        found = harness_scores(tasks, "local-completions", ["choice"], header=header, **api)
    assert expected | found == pytest.approx(expected, 1e-5)


@sealed
def test_the_loss_of_a_checkpoint_counts_the_answers_and_goes_into_the_report(saved, capsys):
    chat = [{"role": "user", "content": "What is it?"}, {"role": "assistant", "content": "It is Paris."}]
    Path("a<b.jsonl").write_text(json.dumps({"messages": chat}))
    assert main(["eval", "store", "--file", "a<b.jsonl", "--report", "reports/lora", "--json"]) == 0
    loss, *_ = figures = json.loads(capsys.readouterr().out)
    tokenizer = transformers.AutoTokenizer.from_pretrained("export")
    asked = len(tokenizer.apply_chat_template(chat[:1], add_generation_prompt=True)["input_ids"])
    ids = tokenizer.apply_chat_template(chat, return_tensors="pt")["input_ids"]
    labels = ids.where(torch.arange(ids.shape[1]) >= asked, -100)
    for name, source in (("value", "export"), ("base", saved.base.pretrained)):
        model = transformers.AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32)
        assert loss[name] == pytest.approx(model(ids, labels=labels).loss.item(), 1e-5)
    assert json.loads(Path("reports/lora/report.json").read_text())["evaluations"] == figures
    assert "<td>a&lt;b.jsonl</td>" in Path("reports/lora/report.html").read_text()
    for wrong in ([], ["--file", "missing"], ["--run", "--file", "a<b.jsonl"]):
        assert main(["eval", "store", *wrong]) == 2


@pytest.mark.parametrize(
    ("lora_rank", "only_serves", "commit", "is_public"),
    [(0, True, None, True), (4, True, 6, True), (0, True, 6, False), (0, False, None, False)],
)
def test_a_head_is_public_only_if_no_training_has_changed_it(lora_rank, only_serves, commit, is_public):
    run = RunConfig()
    model, serve = replace(run.model, pretrained="a/b", lora_rank=lora_rank), replace(run.serve, only=only_serves)
    run = replace(run, model=model, serve=serve, checkpoint=replace(run.checkpoint, resume_commit=commit))
    assert score_rules(run).is_head_public == is_public
