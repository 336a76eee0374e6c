"""Tokens that a pretrained model has never learned are found, trained and exported; and so is the best step."""

from __future__ import annotations

import json
from pathlib import Path

import peft
import pytest
import tokenizers
import torch
import transformers
from safetensors.torch import load_file, save_file

from actors.interface.counted_tokens import plain_ids
from actors.run_events.resuming import RowsStayFrozen
from orchestrator.artifacts.export.places import find_checkpoint
from orchestrator.cli.main import main
from sharding.plan import loss_chunks
from tests.integration.tuning import LORA, in_one_process, losses, resolved, spec_of, trained, write_base
from tests.sharding.support.engines import one_rank  # noqa: F401 (a fixture)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]
END = 4


@pytest.fixture(autouse=True)
def rows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = [{"prompt": f"What is {number}?", "completion": f"It is <new> {number**3}."} for number in range(100, 110)]
    Path("rows.jsonl").write_text("\n".join(map(json.dumps, rows)))


def forget_end_token():
    """Give the end of a turn nearly the row of an unused token, as a pretraining without it does."""
    tensors = load_file("base/model.safetensors")
    table = tensors.get("lm_head.weight", tensors["model.embed_tokens.weight"])
    table[END] = table[0] * 1.001
    save_file(tensors, "base/model.safetensors")


def add_token(family):
    """Add a token to the tokenizer of a model that has no spare row; return its id."""
    write_base(family)
    library = tokenizers.Tokenizer.from_file("base/tokenizer.json")
    write_base(family, vocab_size=library.get_vocab_size())
    library.add_tokens(["<new>"])
    library.save("base/tokenizer.json")
    return library.token_to_id("<new>")


def held_out_loss(model, config):
    sample = spec_of(config).tokens().validation(0)
    labels = torch.from_numpy(sample).long()
    with torch.no_grad():
        return float(model(torch.from_numpy(plain_ids(sample)).long(), labels=labels.where(labels >= 0, -100)).loss)


def test_rows_are_trained_only_where_the_model_lacks_them():
    write_base()
    assert resolved(*LORA).model.trained_tokens == []
    forget_end_token()
    assert resolved().model.trained_tokens == [], "without LoRA all rows are trained"
    assert resolved(*LORA, "model.trained_tokens=[9]", events=(events := [])).model.trained_tokens == [END, 9]
    assert "never learned '<over>'" in events[0].lines[-1]


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("family", ["smollm2", "llama 3"], ids=["tied", "untied"])
@pytest.mark.parametrize("implementation", ["auto", "transformers"])
def test_both_forms_of_the_export_have_the_trained_rows(family, implementation, monkeypatch):
    monkeypatch.setattr(loss_chunks, "FEW_LOGITS", 0)
    new = add_token(family)
    forget_end_token()
    config = resolved(*LORA, "checkpoint.url=kept", "optimizer.lr=0.02", f"model.implementation={implementation}")
    assert (config.model.trained_tokens, config.model.vocab_size) == ([END, new], new + 1)
    steps = trained(config)
    assert losses(steps) == pytest.approx(losses(in_one_process(config)), abs=1e-4)
    assert main(["export", "kept", "merged"]) == main(["export", "kept", "adapter", "--adapter"]) == 0
    merged, base = map(transformers.AutoModelForCausalLM.from_pretrained, ("merged", "base"))
    changed = (merged.lm_head.weight[:new] != base.lm_head.weight).any(1)
    assert changed.nonzero().flatten().tolist() == [END]
    for model in (merged, peft.AutoPeftModelForCausalLM.from_pretrained("adapter")):
        assert held_out_loss(model, config) == pytest.approx(steps[-1].validation_loss, abs=1e-4)


def test_a_checkpoint_without_trained_rows_resumes_and_says_so(monkeypatch):
    write_base()
    forget_end_token()
    with monkeypatch.context() as earlier:
        earlier.setattr("orchestrator.run.preparation.resolve.with_new_tokens", lambda config: (config, []))
        whole = trained(resolved(*LORA, "checkpoint.url=kept", "checkpoint.interval=2"))
    again = resolved(*LORA, "checkpoint.resume=kept", "checkpoint.resume_commit=2", events=(events := []))
    assert RowsStayFrozen(str(END)) in events
    assert losses(trained(again)) == pytest.approx(losses(whole[2:]), abs=1e-6)


def test_a_resumed_run_that_overfits_stops_early_and_exports_the_best_step_of_the_run_before():
    write_base()
    settings = (
        "optimizer.lr=0.02",
        "train.patience=3",
        "train.steps=60",
        "checkpoint.url=kept",
        "checkpoint.keep_last=1",
    )
    whole = in_one_process(resolved(*settings))
    best = min((one for one in whole if one.validation_loss), key=lambda one: one.validation_loss)
    trained(resolved(*settings, f"train.steps={best.step + 2}"))
    config = resolved(*settings, "checkpoint.resume=kept")
    assert trained(config)[-1].step == whole[-1].step == best.step + 7
    assert find_checkpoint("kept").manifest.id.commit == best.step
    assert main(["export", "kept", "model"]) == 0
    exported = transformers.AutoModelForCausalLM.from_pretrained("model")
    assert held_out_loss(exported, config) == pytest.approx(best.validation_loss, abs=1e-3)
