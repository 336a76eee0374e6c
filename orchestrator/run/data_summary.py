"""What a run says about its data at the start, so that a user sees whether it is the right one."""

from __future__ import annotations

from orchestrator.data.samples.conversations import ConversationCounts
from orchestrator.data.samples.source import DataDescription
from orchestrator.telemetry.format.text import count, shorten, size


def data_summary(found: DataDescription, seq_len: int) -> str:
    """Describe a corpus in one line; for conversations, a second one may say that their template is the plain one."""
    amount, beginning = f"{size(found.bytes)}, {count(found.tokens)} tokens", shorten(found.beginning, 60)
    if found.conversations is None:
        documents = "1 document" if found.documents == 1 else f"{found.documents:,} documents"
        return f"Training data: {documents}, {amount}. It begins with: {beginning}"
    uses = [f"{found.train_windows:,} to train on", f"{found.validation_windows:,} held out"]
    summary = (
        f"Training data: {found.documents:,} conversations, {amount}: "
        f"{', '.join(uses + _shortened(found.conversations, seq_len))} "
        f"(the longest has {found.conversations.longest:,} tokens). Only answers count, such as: {beginning}"
    )
    if found.has_own_template:
        return summary
    return f"{summary}\nThe tokenizer has no chat template, so turns begin with the lines 'User:' and 'Assistant:'."


def _shortened(counts: ConversationCounts, seq_len: int) -> list[str]:
    reasons = (
        (counts.unanswered, "left out without an answer"),
        (counts.beyond, f"left out for no answer within train.seq_len={seq_len}"),
        (counts.cut, f"cut at train.seq_len={seq_len}"),
    )
    return [f"{number:,} {reason}" for number, reason in reasons if number]
