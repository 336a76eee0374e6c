"""What a run says about its lesson at the start."""

from __future__ import annotations

from orchestrator.config.extension import kind_of_run
from orchestrator.config.run_config import RunConfig
from orchestrator.data.samples.description import DataDescription
from orchestrator.data.samples.lesson_plan import LessonPlan
from orchestrator.run.checkpoints.resumed_data import Progress
from orchestrator.run.preparation.data_summary import (
    counted,
    length_advice,
    length_words,
    shortened_counts,
    source_notes,
)
from sharding.train_config import TrainConfig


def lesson_lines(
    found: DataDescription, plan: LessonPlan, config: RunConfig, asked: TrainConfig, begun: Progress
) -> list[str]:
    """Return a line on the size of a lesson, and lines on each of its sources and sets."""
    train = config.train
    steps = max(0, train.steps - begun.updates)
    passes = steps / plan.steps
    stops = ", or fewer if the new answers are learned sooner" * bool(train.learned_loss)
    examples = counted(sum(source.rows for source in plan.new), "new example")
    lines = [f"Training data: {examples}, in {counted(steps, 'step')}{stops}."]
    for (source, _, part), use in zip(found.parts, plan.new, strict=True):
        name = source.rpartition("/")[2]
        times = counted(max(1, round(passes * use.trained / max(1, use.answers))), "time")
        what = counted(use.answers, "answer" if part.conversations else "piece")
        lines.append(f"{name}: {what} in {counted(use.rows, 'example')}, each learned about {times}.")
        more = source_notes(part, name)
        if part.conversations is None:
            more.append("Plain text teaches few answers. `tessera write` makes questions of it.")
        elif shortened := shortened_counts(part.conversations, length_words(config)):
            advice = length_advice(part.conversations.longest - 1, config, asked) * bool(part.conversations.cut)
            more.append(f"Warning: {', '.join(shortened)}. {advice}".strip())
        lines += [f"  {line}" for line in more]
    if plan.held_out:
        lines.append(f"Of {counted(plan.held_out, 'answer')}, one question each is held out for the score.")
    if plan.earlier:
        lines.append(_replay_line(plan.earlier, round(passes * plan.replayed)))
    if plan.ordinary:
        lines.append(f"On {counted(plan.ordinary, 'ordinary conversation')}, the model is kept close to its base.")
    if plan.similar:
        lines.append("It is also kept close on your questions about other subjects, so that new answers do not leak.")
    if asked.auto_seq_len and kind_of_run(config).speaks_of_settings:
        lines.append(f"train.seq_len=auto is {train.seq_len:,} tokens.")
    return lines


def _replay_line(earlier: int, replayed: int) -> str:
    examples = counted(earlier, "earlier example")
    if replayed < earlier:
        return f"So that the model does not forget, it practises {replayed:,} of {examples} again."
    times = counted(round(replayed / earlier), "time")
    return f"So that the model does not forget, it practises {examples} again, about {times}{' each' * (earlier > 1)}."
