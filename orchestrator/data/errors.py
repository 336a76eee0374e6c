"""The error of all data problems."""

from __future__ import annotations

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


class NoAnswersError(DataError):
    """The person that `data.field` names has written nothing in a chat. Among other files, it is left out."""


def all_held_out(source: str) -> DataError:
    """Return the error for a source that has nothing but what the run validates or evaluates on."""
    return DataError(
        f"All of '{source}' is also in data.validation or telemetry.eval_tasks, and held-out text is never trained on; "
        "name other data to validate on, or none."
    )
