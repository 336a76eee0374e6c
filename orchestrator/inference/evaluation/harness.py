"""Runs tasks of lm-evaluation-harness (the extra `eval`). Texts are encoded and cut as by its model `hf`.

A window is at least two tokens shorter than the model's context. For the same scores from lm-eval itself, give it that
length as `max_length`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from typing import Any

import lm_eval
from lm_eval.api.model import TemplateLM
from lm_eval.tasks import TaskManager
from lm_eval.utils import get_rolling_token_windows, make_disjoint_window

from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.environment.output.evaluations import Figure
from orchestrator.inference.evaluation.subjects import Advance, Question, Subject, Text

ANSWER_TOKENS = 256
"""The harness's own default."""
Begin = Callable[[int], Advance]
"""Begins a progress bar for this many texts."""


class HarnessModel(TemplateLM):  # type: ignore[misc]
    """A subject as the harness wants to see it. It reads at most `window` tokens."""

    tokenizer_name = "tessera"

    def __init__(self, subject: Subject, tokenizer: ChatTokenizer, window: int, begin: Begin) -> None:
        super().__init__()
        self._subject = subject
        self._tokenizer = tokenizer
        self._window = window
        self._begin = begin
        self.texts = 0
        self.cut = 0
        """The number of texts so far that have lost their beginning."""

    @property
    def eot_token_id(self) -> int:
        return self._tokenizer.tokenizer.separator or 0

    @property
    def prefix_token_id(self) -> int:
        if self._tokenizer.document_start is not None:
            return self._tokenizer.document_start
        name = self._tokenizer.special_tokens.get("bos_token")
        return self._tokenizer.encode(name)[-1] if name else self.eot_token_id

    def tok_encode(self, string: str, add_special_tokens: bool | None = None, **_: object) -> list[int]:
        tokenizer = self._tokenizer
        return tokenizer.encode_with_offsets(string)[0] if add_special_tokens is False else tokenizer.encode(string)

    def apply_chat_template(self, chat_history: list[dict[str, str]], add_generation_prompt: bool = True) -> str:
        text = self._tokenizer.template.render(chat_history, add_generation_prompt=add_generation_prompt)
        return text if add_generation_prompt else "".join(text.rpartition(chat_history[-1]["content"].strip())[:2])

    def _last(self, ids: list[int], room: int) -> list[int]:
        self.texts += 1
        self.cut += len(ids) > room
        return ids[-room:]

    def _loglikelihood_tokens(self, requests: Sequence[Any], **_: object) -> list[tuple[float, bool]]:
        texts = []
        for strings, given, continuation in requests:
            context = self._tokenizer.opening if strings and given == [self._tokenizer.document_start] else given
            if len(continuation) > self._window:
                raise ValueError(
                    f"A choice of the task has more than the {self._window:,} tokens that the model reads."
                )
            ids = self._last([*(context or [self.prefix_token_id]), *continuation], self._window + 1)
            texts.append(Text(ids, len(ids) - len(continuation)))
        found = self._subject.score(texts, self._begin(len(texts)))
        return [(sum(one.logprob for one in scores), all(one.is_likeliest for one in scores)) for scores in found]

    def loglikelihood_rolling(self, requests: Sequence[Any], disable_tqdm: bool = False) -> list[float]:
        texts = [self.tok_encode(request.args[0]) for request in requests]
        texts = [ids[1:] if ids[:1] == [self._tokenizer.document_start] else ids for ids in texts]  # it is the prefix
        windows = [list(get_rolling_token_windows(ids, self.prefix_token_id, self._window, 1)) for ids in texts]
        sums = iter(
            self._loglikelihood_tokens([(None, *make_disjoint_window(one)) for some in windows for one in some])
        )
        return [sum(total for total, _ in islice(sums, len(some))) for some in windows]

    def generate_until(self, requests: Sequence[Any], disable_tqdm: bool = False) -> list[str]:
        questions = []
        for context, options in (request.args for request in requests):
            if options.get("do_sample", options.get("temperature")):
                raise ValueError(
                    "This task samples its answers: run it with lm-eval's `local-completions` and the API."
                )
            most = options.get("max_gen_toks") or options.get("max_new_tokens") or ANSWER_TOKENS
            if most >= self._window:
                raise ValueError(f"The task asks for {most:,} tokens, and the model reads only {self._window:,}.")
            ids = self._last(self.tok_encode(context), self._window - most)
            stops = options.get("until") or []
            stops = [stops] if isinstance(stops, str) else stops
            questions.append(Question(ids or [self.prefix_token_id], most, stops, self._tokenizer.decode))
        return self._subject.answer(questions, self._begin(len(questions)))


@dataclass(frozen=True)
class Tasks:
    """What the harness is asked to run. The fields have the meaning of its options."""

    names: Sequence[str]
    include_path: str | None = None
    limit: int | None = None
    num_fewshot: int | None = None
    apply_chat_template: bool = False

    @cached_property
    def _manager(self) -> Any:
        """Reading the harness's own thousands of tasks takes long, so that is left out if the user's suffice."""
        for include_defaults in (False, True):
            manager = TaskManager(include_path=self.include_path, include_defaults=include_defaults)
            if not (unknown := [name for name in self.names if name not in manager.all_tasks]):
                return manager
        raise ValueError(f"lm-eval has no task {unknown[0]!r}. Name the folder of your own tasks with --include-path.")

    def figures(self, model: HarnessModel) -> list[Figure]:
        """Return each metric of each task. Raises ValueError."""
        options = {name: getattr(self, name) for name in ("limit", "num_fewshot", "apply_chat_template")}
        options |= {"task_manager": self._manager, "log_samples": False, "bootstrap_iters": 1000}
        try:
            found = lm_eval.simple_evaluate(model, tasks=list(self.names), **options)
        except ValueError:
            raise
        except Exception as error:  # a task has templates and code of its own, and downloads its data
            raise ValueError(f"lm-eval has failed: {type(error).__name__}: {' '.join(str(error).split())}") from error
        figures = []
        for task, results in found["results"].items():
            count = found["n-samples"].get(task, {}).get("effective")
            shots = found["n-shot"].get(task)
            size = f"{count:,} examples" + f", {shots}-shot" * bool(shots) if count else "its tasks"
            size += ", as a chat" * self.apply_chat_template
            numbers = {
                key: float(one) for key, one in results.items() if isinstance(one, float | int) and math.isfinite(one)
            }
            for key, value in numbers.items():
                if "," in key and "_stderr," not in key:
                    error_of_value = numbers.get(key.replace(",", "_stderr,", 1))
                    figures.append(Figure(task, key.removesuffix(",none"), size, value, error_of_value))
        return figures
