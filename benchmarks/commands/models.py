"""The commands that compute with a whole pretrained model in their own process, beside transformers."""

from __future__ import annotations

import argparse
import json
import math
import shutil
from pathlib import Path

from huggingface_hub import snapshot_download

from benchmarks.commands.inputs import write_texts
from benchmarks.commands.terminal import OWN, SIZES, terminal
from orchestrator.inference.evaluation.file_loss import FILE_WINDOW

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TEXTS = (2, 20)
TOKENS = (4, 96)
PROMPTS = (1, 4)
QUESTION = "Tell me a long story."
GREEDY = ("--temperature", "0")

LOAD = f"""
import json, torch, transformers
transformers.logging.disable_progress_bar()
torch.set_grad_enabled(False)
tokenizer = transformers.AutoTokenizer.from_pretrained({MODEL!r})
model = transformers.AutoModelForCausalLM.from_pretrained({MODEL!r}, dtype=torch.float32)
"""
EACH_TEXT = """
for line in open({file!r}):
    ids = tokenizer(json.loads(line)["text"], return_tensors="pt").input_ids
    print(model(ids, labels=ids).loss.item())
"""
"""It has less to compute than `tessera eval`, in whose windows a token also attends to earlier texts."""
SAME_WINDOWS = """
texts = [json.loads(line)["text"] for line in open({file!r})]
ids = torch.tensor([token for row in tokenizer(texts).input_ids for token in (*row, tokenizer.eos_token_id)])
total = 0.0
for first in range(0, len(ids) - 1, {window}):
    window = ids[None, first : first + {window} + 1]
    total += model(window, labels=window).loss.item() * (window.shape[1] - 1)
print(total / (len(ids) - 1))
"""
"""It scores the same windows as `tessera eval`, so their losses are compared."""
GENERATE = """
given = tokenizer.apply_chat_template([{{"role": "user", "content": {question!r}}}], add_generation_prompt=True)
ids = torch.tensor([given["input_ids"]])
written = model.generate(ids, max_new_tokens={tokens}, do_sample=False)
print(tokenizer.decode(written[0, ids.shape[1] :], skip_special_tokens=True))
"""


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the times. Raises RuntimeError if a control has another result."""
    snapshot_download(MODEL, allow_patterns=["*.safetensors", "*config.json", "*token*.json"])

    def forget() -> None:
        shutil.rmtree(folder / ".cache", ignore_errors=True)
        (folder / "written.jsonl").unlink(missing_ok=True)

    with terminal(folder, "models", options) as shell:
        for size, count in zip(SIZES, TEXTS, strict=True):
            file = write_texts(folder / f"{size}.jsonl", count)
            programs = {"control": EACH_TEXT, "same_windows": SAME_WINDOWS}
            controls = {name: LOAD + one.format(file=file, window=FILE_WINDOW) for name, one in programs.items()}
            said = shell.repeat(["eval", MODEL, "--file", file, "--json"], size, controls=controls, reset=forget)
            if said and not math.isclose(_loss_in(said[OWN]), float(said["same_windows"].split()[-1]), rel_tol=1e-5):
                raise RuntimeError(f"The losses differ: {said}")
        for size, tokens in zip(SIZES, TOKENS, strict=True):
            writing = [MODEL, *GREEDY, "--max-tokens", str(tokens)]
            controls = {"control": LOAD + GENERATE.format(question=QUESTION, tokens=tokens)}
            said = shell.repeat(["generate", *writing, "--prompt", QUESTION], size, controls=controls)
            if said and not said["control"].strip().endswith(said[OWN].strip()):
                raise RuntimeError(f"The texts differ: {said}")
            shell.repeat(["chat", *writing], size, typed=f"{QUESTION}\n")
        for size, count in zip(SIZES, PROMPTS, strict=True):
            (folder / "prompts.txt").write_text("".join(f"What is {number} + 2?\n" for number in range(count)))
            arguments = ["write", "prompts.txt", "--prompts", "--model", MODEL, "--output", "written.jsonl"]
            shell.repeat(arguments, size, reset=forget)
    return shell.figures


def _loss_in(printed: str) -> float:
    figures = json.loads(printed[printed.index("[\n") :])
    return next(float(figure["value"]) for figure in figures if figure["metric"] == "loss")
