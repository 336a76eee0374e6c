"""Refuses outputs, and warns of inputs, in the working directory of a Ray job, which is a temporary uploaded copy.

An output there would be deleted with the job. An input there may be missing or incomplete, because Ray does not upload
what `.gitignore` and `.rayignore` name. The job sees only what has arrived, so it cannot know what was left out.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable, Iterator
from glob import has_magic
from itertools import takewhile
from pathlib import Path

from checkpoint.storage.job_folders import upload_root
from checkpoint.storage.urls import local_path
from orchestrator.config.run_config import ConfigError
from orchestrator.data.config import NAMED_SOURCES

IGNORE_FILES = (".gitignore", ".rayignore")
DELETED = "Ray deletes after the job"
ONLY_A_COPY = "is a copy that no edit reaches"
NOT_UPLOADED = "Ray does not upload what .gitignore or .rayignore names"
REMEDY = "Name a path or URL that all nodes share, or take the files out of both lists."
UPLOAD_HINT = f"This is a Ray job, and {NOT_UPLOADED}. {REMEDY}"
# Matches the rules of an ignore file that may hide data, such as `*.jsonl` or `corpus.txt`.
_DATA_RULE = re.compile(r"\.(txt|md|jsonl?|ndjson|[ct]sv|parquet|arrow|gz|bz2|xz|zst|zip|bin|idx|npy|pdf|docx)\*?$")
_INPUT_FILE = re.compile(r"\.(jsonl?|jinja|model|txt|ya?ml)$")
_PLAIN_PATH = re.compile(r"[^:*?\[{\n]+")
"""Patterns, templates and names such as `part:rows` are not looked for."""
_ONLY_PATHS = ("data.source", "data.mix", "data.validation", "data.replay", "data.ordinary", "checkpoint.resume")
_SHOWN_RULES = 3
_REST_OF_PATH = r"[^\s'\",;:)]*"


class InJobFolderError(ConfigError):
    """A path must not be in the working directory of a Ray job."""


def uploaded_path(place: str | Path) -> Path | None:
    """Return the absolute path of a place among the files of a Ray job; None for any other path or URL."""
    path = local_path(str(place))
    with contextlib.suppress(OSError, ValueError):  # whoever opens it says what is wrong
        if path is not None and upload_root(real := os.path.realpath(path)):
            return Path(real)
    return None


def check_outside_job(what: str, place: str | Path, reason: str = DELETED) -> None:
    """Raise InJobFolderError if an output is in the working directory of a Ray job. Call it before any work.

    Args:
        what: the setting or the argument.
        place: its path or URL; empty for none.
        reason: what is wrong with that folder.
    """
    if place and uploaded_path(place):
        raise InJobFolderError(
            f"{what}={place} is in the working directory of a Ray job, which {reason}. Use an absolute path, or one "
            "that begins with ~/."
        )


def check_folder_outside_job(command: str) -> None:
    """Raise InJobFolderError if the working directory is that of a Ray job.

    This is for a command that writes there, and has no argument for another folder.
    """
    if uploaded_path("."):
        raise InJobFolderError(
            f"`tessera {command}` writes into the working directory, and Ray deletes that of a job. Change to another "
            "folder first."
        )


def upload_warnings(sources: Iterable[tuple[str, str]]) -> Iterator[str]:
    """Yield a sentence for each (setting, source) that is a folder or a pattern among the files of a Ray job."""
    for key, source in sources:
        if source in ("", *NAMED_SOURCES) or (path := uploaded_path(source)) is None or path.is_file():
            continue
        folder = path if path.is_dir() else Path(*takewhile(lambda part: not has_magic(part), path.parts))
        if folder.is_dir() and upload_root(folder):
            rules = ", ".join(_data_rules(folder)[:_SHOWN_RULES])
            yield (
                f"{key}={source} is read from the files of this Ray job, and may be incomplete: {NOT_UPLOADED}"
                f"{rules and f', such as {rules}'}. {REMEDY}"
            )


def missing_warnings(inputs: Iterable[tuple[str, str]]) -> Iterator[str]:
    """Yield a sentence for each (setting, path) that a Ray job's files lack. The error may come late, or elsewhere."""
    for key, place in inputs:
        if place in NAMED_SOURCES or not _PLAIN_PATH.fullmatch(place) or (path := uploaded_path(place)) is None:
            continue
        # Warn only about what is surely a path: `owner/model` may be the name of a model on the Hub.
        is_path = place.startswith((".", "/")) or bool(_INPUT_FILE.search(place)) or key.startswith(_ONLY_PATHS)
        if is_path and not path.exists():
            yield f"{key}={place} is not among the files of this Ray job: {NOT_UPLOADED}. {REMEDY}"


def _data_rules(folder: Path) -> list[str]:
    """Return the rules that are most likely to have kept data from a folder: for its name, or for a kind of data."""
    root = upload_root(folder) or folder
    above = [parent for parent in folder.parents if parent.is_relative_to(root)]
    files = [parent / name for parent in above for name in IGNORE_FILES]
    inside = [file for name in IGNORE_FILES for file in sorted(folder.rglob(name))]
    rules = []
    for file in (*inside, *files):
        with contextlib.suppress(OSError):
            for rule in map(str.strip, file.read_text("utf-8-sig", "replace").splitlines()):
                is_near = file in inside or folder.name in rule.split("/")
                if rule and rule[0] not in "#!" and rule.isprintable() and (is_near or _DATA_RULE.search(rule)):
                    # False sorts first: rules in or about this folder, and among those the ones that begin with `*`.
                    rules.append((not is_near, not rule.startswith("*"), rule))
    return list(dict.fromkeys(rule for *_, rule in sorted(rules)))


def with_upload_hint(sentence: str, error: BaseException, named: Iterable[str]) -> str:
    """Return an error's sentence, and what to do if it is about an input that Ray may not have uploaded.

    Args:
        sentence: what the user would read outside a job.
        error: with its causes.
        named: the paths that the user has written. The iterable is only read inside a Ray job.
    """
    here = uploaded_path(".")
    if here is None or isinstance(error, InJobFolderError):
        return sentence
    paths = [mention for path in (str(upload_root(here)), *named) for mention in _mentions(path, sentence)]
    causes = list(_causes(error))
    paths += [str(cause.filename) for cause in causes if isinstance(cause, FileNotFoundError) and cause.filename]
    lacks_file = any((path := uploaded_path(place)) and not path.is_file() for place in paths)
    if not (lacks_file or any(isinstance(cause, ModuleNotFoundError) for cause in causes)):
        return sentence
    return f"{sentence.rstrip('.')}. {UPLOAD_HINT}"


def _mentions(path: str, sentence: str) -> list[str]:
    """Return each place at or below a path that a sentence names."""
    mentions = re.findall(rf"(?<![\w./-]){re.escape(path.rstrip('/'))}(?![\w-]|\.\w){_REST_OF_PATH}", sentence)
    return [mention.rstrip(".") for mention in mentions] if path.strip("./") else []


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__
