"""`LiveModel`, through which a live source samples from the model that is being trained.

A *live source* is a user's data generator that takes the model as its argument, and yields the rows of one round at a
time. It runs in the driver, which keeps a whole copy of the model for it. Weights are fetched, and torch is imported,
only when the source needs them.
"""

from __future__ import annotations

import hashlib
import operator
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal

import numpy.typing as npt

from orchestrator.artifacts.export.base_model import end_ids
from orchestrator.config.run_config import RunConfig
from orchestrator.data.rows.numbers import NO_LABEL
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.prompts import PromptEncoder
from orchestrator.data.tokens.tokenised import named_tokenizer
from sharding.sampling.rule import SEEDS, rule_for
from sharding.sampling_options import LocalOptions

if TYPE_CHECKING:
    from torch import Tensor

    from orchestrator.artifacts.export.generation import TextModel

type Prompt = str | Sequence[Mapping[str, Any]] | Sequence[int]
"""A text to continue, a conversation to answer, or token ids."""
type ReadWeights = Callable[[int], Iterable[tuple[str, npt.NDArray[Any]]]]
"""Yields the trained parameters of a commit by name. A name that comes again replaces its earlier values."""


@dataclass(frozen=True)
class Answer:
    """What the model has written after a prompt."""

    prompt_ids: list[int]
    ids: list[int]
    """The sampled tokens, with the one that has ended the answer."""
    logprobs: list[float]
    """The log-probability of each, as a loss would get it: without the temperature and any filter."""
    text: str
    has_ended: bool
    """False if it was cut off at its limit of tokens."""

    def row(self, **columns: object) -> dict[str, object]:
        """Return a row in which only the answer counts, with `old_logprobs` and any further columns."""
        return {
            "input_ids": [*self.prompt_ids, *self.ids],
            "labels": [NO_LABEL] * len(self.prompt_ids) + self.ids,
            "old_logprobs": [0.0] * len(self.prompt_ids) + self.logprobs,
            **columns,
        }


class LiveModel:
    """The model in training, as a live source sees it. Its weights are exactly those after `step` steps.

    Attributes:
        step: the number of committed steps, which is not 0 at the beginning of a resumed run.
        rows_per_step: `train.num_microbatches` times `train.microbatch_size`.
    """

    def __init__(self, config: RunConfig, read_weights: ReadWeights) -> None:
        self.step = 0
        self.rows_per_step = config.train.num_microbatches * config.train.microbatch_size
        self._config = config
        self._read_weights = read_weights
        self._place = "cpu", "fp32"
        self._model: TextModel | None = None
        self._loaded_step = -1
        self._calls = 0
        """The calls of `sample` at this step. It enters the default seed, so that each call samples differently."""

    def begin_round(self, step: int) -> None:
        """Move on to a commit. The driver calls this before it continues the source."""
        self._calls = self._calls if step == self.step else 0
        self.step = step

    def to(self, device: str = "cpu", dtype: Literal["fp32", "bf16"] = "fp32") -> LiveModel:
        """Choose the driver's device, by torch's name, and the type in which it samples."""
        if dtype not in ("fp32", "bf16"):
            raise ValueError(f"dtype={dtype!r} must be 'fp32' or 'bf16'.")
        if (str(device), dtype) != self._place:
            self._place = str(device), dtype
            self._model = None
        return self

    @cached_property
    def tokenizer(self) -> ChatTokenizer:
        """The run's tokenizer, with the methods `encode` and `decode`."""
        own = ChatTokenizer(named_tokenizer(self._config.data))
        return own.of_model(self._config.model, is_chat=own.has_own_template and self._config.model.is_pretrained)

    def sample(
        self,
        prompts: Sequence[Prompt],
        n: int = 1,
        *,
        max_tokens: int | None = None,
        seed: int | None = None,
        batch_size: int = 64,
        **options: Any,
    ) -> list[list[Answer]]:
        """Return `n` answers for each prompt. Raises ValueError.

        Args:
            prompts: texts to continue, conversations to answer, or lists of token ids.
            n: the number of answers to each.
            max_tokens: of an answer. It also ends where it fills a row of `train.seq_len`.
            seed: by default it follows from `train.seed`, the step, and the number of calls in the round.
            batch_size: the number of answers that are computed together.
            options: those of `tessera generate`, such as `temperature` and `top_p`. Both are 1 by default.
        """
        from orchestrator.artifacts.export.batch_sampling import Continuation, complete

        if isinstance(prompts, str):
            raise ValueError("model.sample takes a list of prompts: put the text into one.")
        for name, value in {
            "n": n,
            "max_tokens": 1 if max_tokens is None else max_tokens,
            "batch_size": batch_size,
        }.items():
            if operator.index(value) < 1:
                raise ValueError(f"model.sample needs {name} of 1 or more, but it is {value}.")
        self._calls += 1
        seed_source = (self._config.train.seed, self.step, self._calls) if seed is None else operator.index(seed)
        options = {"temperature": 1.0, "top_p": 1.0} | options
        groups = []
        for number, prompt in enumerate(prompts):
            ids = self._prompt_ids(prompt, number)
            room = self._config.train.seq_len + 1 - len(ids)  # a row has seq_len inputs and one last label
            sampling = LocalOptions(**options, seed=_seed(seed_source, number))
            groups.append(
                [Continuation(ids, rule_for(sampling, index), min(room, max_tokens or room)) for index in range(n)]
            )
        complete(self._newest(), [row for group in groups for row in group], batch_size)
        return [
            [
                Answer(list(row.prompt), row.ids, row.logprobs, self._text(row.ids, row.has_ended), row.has_ended)
                for row in group
            ]
            for group in groups
        ]

    def named_parameters(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the driver's copy of each parameter. The next round overwrites them."""
        return self._newest().module.named_parameters()

    def _text(self, ids: list[int], has_ended: bool) -> str:
        return self.tokenizer.decode(ids[:-1] if has_ended else ids)

    @cached_property
    def _encoder(self) -> PromptEncoder:
        return PromptEncoder(self.tokenizer)

    def _prompt_ids(self, prompt: Any, number: int) -> list[int]:
        if isinstance(prompt, str):
            ids = self._encoder.text_ids(prompt)
        elif len(prompt) and isinstance(prompt[0], Mapping):
            ids = self._encoder.chat_ids(list(prompt))
        else:
            ids = [operator.index(token) for token in prompt]
        seq_len = self._config.train.seq_len
        if not 0 < len(ids) <= seq_len:
            raise ValueError(f"Prompt {number + 1} has {len(ids):,} tokens, but train.seq_len allows 1 to {seq_len:,}.")
        if unknown := [token for token in ids if not 0 <= token < self._config.model.vocab_size]:
            raise ValueError(f"Prompt {number + 1} has the token {unknown[0]}, which the model does not know.")
        return ids

    def _newest(self) -> TextModel:
        """Return the driver's copy of the model, after bringing it up to `step`."""
        import torch

        from orchestrator.artifacts.export.generation import model_to_fill

        if self._model is None:
            model = self._config.model
            has_own_tokens = model.is_pretrained and self._config.data.tokenizer in (model.pretrained, model.adapter)
            ends = end_ids(model if has_own_tokens else None, self.tokenizer.stop_ids)
            self._model = model_to_fill(model, self.tokenizer, ends, *self._place)
            self._loaded_step = -1
        if self._loaded_step != self.step:
            self._loaded_step = -1  # if loading fails halfway and the source goes on, load again
            parameters = dict(self._model.module.named_parameters())
            for name, values in self._read_weights(self.step):
                parameters[name].copy_(torch.tensor(values))
            self._loaded_step = self.step
        return self._model


def _seed(origin: object, prompt: int) -> int:
    """Return the seed of a prompt's first answer. Further answers count up from it, so a hash keeps prompts apart."""
    return int.from_bytes(hashlib.sha256(repr((origin, prompt)).encode()).digest()[:8]) % SEEDS
