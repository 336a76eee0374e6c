"""Opens what a user wants to evaluate, together with the pretrained model that it is compared with."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from actors.inference.serving.grants import Grant
from actors.inference.serving.requests import MAX_END_IDS, RefusedError, Request, ServedModel
from orchestrator.artifacts.export.places import REPORT
from orchestrator.artifacts.export.saved_model import open_saved_model
from orchestrator.data.config import is_hub_name
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.inference.evaluation.subjects import LocalSubject, MeshSubject, Subject
from orchestrator.inference.gateway.vocabulary import Vocabulary
from orchestrator.inference.serving.served_config import is_model
from orchestrator.run.control.run_connection import connect
from orchestrator.run.local.active_runs import find_report
from sharding.config import ModelConfig
from sharding.pretrained.adapters import Adapter, is_adapter_source
from sharding.pretrained.hub import hub_name_in


@dataclass(frozen=True)
class Target:
    """The two models are loaded one after the other, so that only one is in memory. Loading raises ValueError."""

    model: Callable[[], Subject]
    base: Callable[[], Subject] | None
    tokenizer: ChatTokenizer
    context: int
    step: int = 0
    report: Path | None = None
    """The folder of its run's report."""
    longest_scored: int = 0
    """The tokens that it can read for a score, if those are more than the stages would take."""
    seq_len: int = 0
    """The length of the rows on which its run has validated, if that is known."""


def local_target(source: str, commit: int | None, base: str, **where: Any) -> Target:
    """Open a checkpoint, or a model in the format of transformers. `where` has `device` and `dtype`."""
    from orchestrator.artifacts.export.generation import load_model, load_pretrained  # a run is evaluated without torch

    source = hub_name_in(source) or source
    if is_model(source):
        if commit is not None:
            raise ValueError(f"{source} is a model, and no folder of checkpoints. Leave --commit out.")
        is_moved = bool(base) and is_adapter_source(source) and not Adapter(source).finds_base
        model = load_pretrained(source, base=base * is_moved, **where)
        other = partial(_pretrained, base, model.tokenizer, **where) if base else None
        context = min(model.context, model.config.sliding_window or model.context)
        longest = _longest_scored(model.config, model.context)
        return Target(lambda: LocalSubject(model), other, model.tokenizer, context, longest_scored=longest)
    saved = open_saved_model(source, commit, base)
    run = saved.manifest.run
    context = saved.context
    near = (
        Path(source),
        Path(source).parent,
        Path(saved.url).parent / run,
        Path(saved.url).parent.parent / run,
        Path("outputs") / run,
    )
    return Target(
        lambda: LocalSubject(load_model(saved, trained=True, **where)),
        (lambda: LocalSubject(load_model(saved, trained=False, **where))) if saved.model.is_pretrained else None,
        saved.tokenizer,
        min(context, saved.model.sliding_window or context),
        saved.manifest.id.commit,
        next((folder for folder in near if _reported(folder, "run_id") == run), None),
        _longest_scored(saved.model, context),
        saved.seq_len,
    )


def _longest_scored(model: ModelConfig, context: int) -> int:
    """The built-in decoder scores with Mistral's sliding window. Qwen has one in only some of its layers."""
    return context if model.family == "mistral" else min(context, model.sliding_window or context)


def served_target(model: ServedModel, runner: asyncio.Runner, vocabulary: Vocabulary, grant: Grant | None) -> Target:
    """Open a model on stages. With LoRA they answer as the base model, too, which no single machine may hold."""
    state = runner.run(model.state())
    common = Request((), 1, vocabulary.end_ids[:MAX_END_IDS])
    common = common if grant is None else replace(common, grant=str(grant), account=grant.account)
    subject = partial(MeshSubject, model, runner, commit=state.commit)
    base = partial(subject, replace(common, is_base=True)) if state.has_base else None
    return Target(partial(subject, common), base, vocabulary.tokenizer, state.max_context, state.commit)


@contextlib.contextmanager
def run_target(run_id: str, address: str, grant: Grant | None, base: str, **where: Any) -> Iterator[Target]:
    """Open a run that answers requests. Unless its stages hold the base model, this process loads that."""
    with connect(run_id, address) as run, asyncio.Runner() as runner:
        from orchestrator.inference.answering.asking import ready_vocabulary  # Ray is imported after its token is set
        from orchestrator.inference.serving.client import MeshModel

        actors = list(run.actors().values())
        report = find_report(run.run_id)
        model = MeshModel(lambda: actors)
        try:
            target = served_target(model, runner, runner.run(ready_vocabulary(model, actors)), grant)
            named = _reported(report, "config", "model", "pretrained") if report and target.step else ""
            if base or (named and target.base is None):
                source = base or named * is_hub_name(named)
                target = replace(target, base=partial(_pretrained, source, target.tokenizer, **where))
            yield replace(target, report=report)
        except RefusedError as refusal:
            raise ValueError(refusal.text) from None
        finally:
            runner.run(model.close())


def _pretrained(source: str, tokenizer: ChatTokenizer, **where: Any) -> Subject:
    from orchestrator.artifacts.export.generation import load_pretrained

    if not source:
        raise ValueError("Name its folder with --base.")
    model = load_pretrained(source, **where)
    if model.tokenizer.tokenizer.fingerprint != tokenizer.tokenizer.fingerprint:
        raise ValueError(f"{source} has another tokenizer: evaluate it with a command of its own.")
    return LocalSubject(model)


def _reported(folder: Path, *keys: str) -> str:
    """Return a value of the report in a folder, or nothing if there is none."""
    try:
        value = json.loads((folder / REPORT).read_bytes())
        for key in keys:
            value = value[key]
    except OSError, ValueError, LookupError, TypeError:
        return ""
    return str(value)
