"""The error of all data problems."""

from __future__ import annotations

from collections.abc import Sequence

from orchestrator.environment.output.shareable import without_credentials


class DataError(ValueError):
    """A problem with the training data. The message names the source and says what to do.

    Examples: a glob that matches nothing, a JSON line without the field, a corpus shorter than one window.
    """

    def __str__(self) -> str:
        return without_credentials(super().__str__())  # a scheduler writes it to a file


class TooFewTokensError(DataError):
    """A corpus is too short for its windows."""


class BadDocumentError(DataError):
    """A PDF or Word file is damaged, encrypted, a scan or above a limit. Among other files, it is left out."""


class LeftOutError(DataError):
    """A row is valid, but must not be learned. The message says which rows are like it."""


class NullTextError(DataError):
    """A text of a conversation is null. Such a row is left out."""


class NoAnswersError(DataError):
    """The person that `data.field` names has written nothing in a chat. Among other files, it is left out."""


def all_held_out(source: str) -> DataError:
    """Return the error for a source that has nothing but what the run validates or evaluates on."""
    return DataError(
        f"All of '{source}' is also in data.validation or telemetry.eval_tasks, and held-out text is never trained on; "
        "name other data to validate on, or none."
    )


def has_ids_already(source: str) -> DataError:
    """Return the error for token ids where text is needed."""
    return DataError(f"'{source}' has token ids, not text; train on it as it is, with data.source={source}.")


def needs_text(place: str) -> DataError:
    """Return the error for a row of token ids where text is needed."""
    return DataError(
        f"{place} has token ids, not text; train on them as they are: name their source in data.source, and the "
        "tokenizer that has made them in data.tokenizer."
    )


def no_columns(place: str, columns: Sequence[str], kind: str) -> DataError:
    """Return the error for a source or a file of a kind that cannot have the columns that a loss asks for."""
    return DataError(
        f"The loss asks for the column '{columns[0]}', but {place} has {kind}, and so no columns; give it rows of "
        "JSON, Parquet or CSV."
    )
