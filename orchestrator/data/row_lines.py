"""Formats the `Notes` about rows as sentences for the user, such as "Ignored keys: ...".

They say what became of the parts of rows that the model does not learn as the file has them. The start of a run prints
them, and the error about too few conversations quotes the first.
"""

from __future__ import annotations

from collections.abc import Iterator

from orchestrator.data.notes import Notes, Topic


def row_lines(notes: Notes) -> Iterator[str]:
    """Yield a sentence for each thing that was dropped, ignored or read in a way of its own."""
    if lost := _listed(notes, Topic.LOST):
        yield f"Warning: the chat template drops {lost}. data.chat_template names another template."
    for why, number, places in notes.of(Topic.UNLEARNED):
        yield f"Not learned: an answer {why}, in {_rows(number)} ({places[0]})."
    for program, number, _ in notes.of(Topic.EXPORTED):
        yield f"Of {number:,} chat{'' if number == 1 else 's'} from {program}, the visible branch is read."
    for _, _, files in notes.of(Topic.TRANSCRIPT):
        yield (
            f"WhatsApp's {files[0]} is read as plain text, without its times. To learn one person's messages as "
            "answers, set data.field=from:NAME."
        )
    if removed := [f"{what} ({number:,}, first in {places[0]})" for what, number, places in notes.of(Topic.REMOVED)]:
        yield f"Removed: {'; '.join(removed)}."
    for _, _, files in notes.of(Topic.PEOPLE):
        yield f"Other people's messages are in {', '.join(files)}, and the model may repeat them. Ask them first."
    if keys := _listed(notes, Topic.IGNORED):
        yield f"Ignored keys: {keys}."
    for column, number, places in notes.of(Topic.UNREAD):
        hint = " Labels of -100 also leave tokens out." if "mask" in column else ""
        yield (
            f"Warning: the column '{column}' has no effect, in {_rows(number)} ({places[0]}). To use it, write a loss "
            f"with the argument `{column}`, and name that in train.loss.{hint}"
        )
    for _, _, places in notes.of(Topic.BESIDE_TEXT):
        yield (
            f"Warning: {places[0]} has input_ids, but its text is read. data.field=input_ids reads the ids, with their "
            "labels."
        )
    for what_counts, number, _ in notes.of(Topic.WRITTEN):
        yield f"The chat template has written {_rows(number)} already. They are taken as they are, and {what_counts}."
    if names := _listed(notes, Topic.AS_TOKEN):
        yield f"The names of special tokens inside turns are read as those tokens: {names}."
    if notes.total(Topic.ENDLESS):
        yield "Warning: the chat template writes no known end token after an answer, so answers may not end."
    for what, number, files in notes.of(Topic.DOUBTFUL):
        others = f" and {number - 1:,} more" if number > 1 else ""
        yield (
            f"Warning: the corpus includes {files[0]}{others}, although named like {what}. A pattern in data.source "
            "can leave files out."
        )
    for configurations, _, advice in notes.of(Topic.CONFIGURATIONS):
        yield f"Warning: several configurations are read together ({configurations}), and may overlap; {advice[0]}."


def _listed(notes: Notes, topic: Topic) -> str:
    return "; ".join(f"{kind} in {_rows(number)} ({places[0]})" for kind, number, places in notes.of(topic))


def _rows(number: int) -> str:
    return f"{number:,} row{'' if number == 1 else 's'}"
