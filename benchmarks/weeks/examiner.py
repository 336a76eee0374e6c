"""Asks a tuned model with transformers and peft, so that no answer that is judged comes from Tessera's own code."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from sharding.config import ModelConfig
from sharding.model.interface import StageModule

BATCH = 50


class Examiner:
    """Has the base model, and the adapter that `load` has given it last."""

    def __init__(self, model: ModelConfig) -> None:
        import peft
        import transformers

        self._words: Any = transformers.AutoTokenizer.from_pretrained(model.pretrained, padding_side="left")
        self._words.pad_token = self._words.pad_token or self._words.eos_token
        base = transformers.AutoModelForCausalLM.from_pretrained(model.pretrained, dtype=torch.float32)
        lora = peft.LoraConfig(r=model.lora_rank, lora_alpha=int(model.lora_alpha), target_modules="all-linear")
        self._model: Any = peft.get_peft_model(base, lora).requires_grad_(False).eval()

    @torch.no_grad()
    def load(self, whole: StageModule) -> None:
        """Take the adapter of one of Tessera's models."""
        ours = {_place(name): one for name, one in whole.named_parameters() if "lora_" in name}
        for name, parameter in self._model.named_parameters():
            if "lora_" in name:
                parameter.copy_(ours.pop(_place(name)).detach())
        assert not ours, ours.keys()

    def answers(self, questions: Sequence[str], tokens: int = 24) -> list[str]:
        """Return the greedy answers."""
        return [self._words.decode(one, skip_special_tokens=True) for one in self.answer_ids(questions, tokens)]

    def answer_ids(self, questions: Sequence[str], tokens: int) -> list[list[int]]:
        """The same as token ids, with the end token."""
        end = self._words.eos_token_id
        rows: list[list[int]] = []
        for first in range(0, len(questions), BATCH):
            given = self._words(
                list(map(self._prompt, questions[first : first + BATCH])), return_tensors="pt", padding=True
            )
            written = self._model.generate(**given, max_new_tokens=tokens, do_sample=False)
            rows += written[:, given.input_ids.shape[1] :].tolist()
        return [row[: row.index(end) + 1] if end in row else row for row in rows]

    def known(self, expected: Mapping[str, Sequence[str]], tokens: int = 24) -> dict[str, bool]:
        """Return whether the answer to each question has a word that begins with one of the expected ones."""
        answers = zip(expected.items(), self.answers(list(expected), tokens), strict=True)
        return {
            question: any(re.search(rf"\b{re.escape(word)}", answer, re.IGNORECASE) for word in words)
            for (question, words), answer in answers
        }

    @torch.no_grad()
    def drift(self, questions: Sequence[str], answers: Sequence[list[int]]) -> float:
        """Return the KL divergence from the base model on the tokens of these answers, in nats per token."""
        total = 0.0
        for question, answer in zip(questions, answers, strict=True):
            ids = torch.tensor([self._words(self._prompt(question)).input_ids + answer[:-1]])
            tuned = self._model(ids, logits_to_keep=len(answer)).logits.log_softmax(-1)
            with self._model.disable_adapter():
                base = self._model(ids, logits_to_keep=len(answer)).logits.log_softmax(-1)
            total += float(torch.nn.functional.kl_div(tuned, base, log_target=True, reduction="sum"))
        return total / sum(map(len, answers))

    def _prompt(self, question: str) -> str:
        turns = [{"role": "user", "content": question}]
        return str(self._words.apply_chat_template(turns, tokenize=False, add_generation_prompt=True))


def _place(name: str) -> tuple[str, ...]:
    """Return the layer, the projection and the matrix, which both libraries have in a parameter's name."""
    found = re.search(r"layers\.(\d+)\.\w+\.(q|k|v|o|gate|up|down)[a-z_]*\.lora_([AB])", name)
    assert found is not None, name
    return found.groups()
