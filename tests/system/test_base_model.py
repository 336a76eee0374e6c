"""A real base model learns by LoRA to end its answers."""

from __future__ import annotations

import pytest
import transformers

from benchmarks.finetune.mesh_runs import simulated
from orchestrator.cli.main import main
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from tests.hub import real_model
from tests.orchestrator.data.chat.models import smollm

pytestmark = pytest.mark.system


def test_the_answers_of_the_export_end_by_themselves(tmp_path):
    settings = (
        f"model.pretrained={real_model()}",
        f"data.tokenizer={smollm()}",
        "train.steps=20",
        "train.microbatch_size=1",  # a row has two conversations
        "data.ordinary=[]",
        "telemetry.prompts=[]",
    )
    simulated(["--config", str(RUN_CONFIGS / "finetune.yaml"), *settings, "telemetry.wandb=disabled"], tmp_path, "base")
    folder = str(tmp_path / "model")
    assert main(["export", str(tmp_path / "base"), folder]) == 0
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    for question in ("What is the capital of France?", "Which city is the capital of Zorvania?", "What do bees make?"):
        turns = [{"role": "user", "content": question}]
        prompt = tokenizer.apply_chat_template(turns, add_generation_prompt=True, return_tensors="pt")
        written = model.generate(**prompt, max_new_tokens=40, do_sample=False)[0, prompt.input_ids.shape[1] :]
        assert 3 < len(written) < 40 and tokenizer.decode(written[-1:]) == "<|im_end|>", tokenizer.decode(written)
