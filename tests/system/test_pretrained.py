"""A mesh that fine-tunes a model, and loses a participant, has the losses of transformers, peft and torch's AdamW."""

from __future__ import annotations

import itertools
import json
import random

import pytest

from benchmarks.finetune.peer import losses_of
from orchestrator.config.loading import load
from orchestrator.run.preparation.resolve import resolve_config
from tests.effort import by_effort
from tests.sharding.pretrained.models import FAMILIES, save_model
from tests.system.conftest import SMALL
from tests.system.runs import event_fields

pytestmark = pytest.mark.system

SIZES = {"num_hidden_layers": 4}
"""With these, the models have the sizes that all runs of the cluster set."""
LORA = ["model.lora_rank=4", "model.lora_alpha=12", "model.lora_targets=all-linear"]
DEVICES = {
    "qwen2.5": "{who: stage-0/1, tensor_parallel: 2, sequence_parallel: true}",
    "qwen3": "{who: stage-0/1, tensor_parallel: 2}, {who: stage-1/1, data_parallel: 2, zero_stage: 3}",
}
KINDS = list(itertools.product(("full", "lora"), ("text", "conversations")))
USUAL = [("qwen3", "lora", "conversations")]
"""tests/sharding/pretrained/test_families.py trains every family in every run, in one process."""
ALL = [(family, *kind) for family in FAMILIES for kind in KINDS]


def write_rows(path, data):
    """Write text, or conversations whose answers have 1 to 24 bytes."""
    rng = random.Random(0)

    def words(most):
        return "".join(rng.choices("abcd ", k=rng.randrange(most))).strip() + "."

    def row():
        turns = [{"role": "user", "content": words(8)}, {"role": "assistant", "content": words(24)}]
        return {"text": words(400)} if data == "text" else {"messages": turns}

    path.write_text("".join(json.dumps(row()) + "\n" for _ in range(200)))
    return path


@pytest.mark.parametrize(("family", "weights", "data"), by_effort(quick=USUAL, usual=USUAL, long=ALL))
def test_five_steps_with_a_killed_participant_equal_those_of_transformers(cluster, tmp_path, family, weights, data):
    settings = [
        f"model.pretrained={save_model(tmp_path / 'model', family, shard_size='40KB', **SIZES)}",
        f"model.num_kv_heads={FAMILIES[family][1].get('num_key_value_heads', 2)}",
        f"data.source={write_rows(tmp_path / 'rows.jsonl', data)}",
        f"local.overrides=[{DEVICES.get(family, '')}]",
        *("data.tokenizer=bytes", "codec.name=dense", "layout.stages=2", "layout.replicas=2"),
        *("train.steps=5", "train.seq_len=64", "optimizer.lr=0.001"),
        *(LORA if weights == "lora" else ()),
    ]
    name = f"{family}-{weights}-{data}".replace(" ", "").replace(".", "")
    code, output = cluster.run("simulate", *settings, "faults=[kill stage-1/0 at step 2 backward]", run_id=name)
    assert code == 0, output
    report = cluster.report(name)
    assert event_fields(report, "fault")
    expected = list(losses_of(resolve_config(load(None, [*SMALL, *settings]))))
    assert [step["loss"] for step in report["steps"]] == pytest.approx(expected, abs=1e-5)
