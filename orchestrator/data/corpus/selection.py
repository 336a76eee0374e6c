"""Decides which files of a folder or pattern are not training data. A file that `data.source` names is always read.

Folders have more than a corpus: system files, models, Tessera's own outputs, a dataset's *card* (its README.md) and its
test split. The search for files (`file_search.py`) asks a `Selection` about each file and folder, and then about the
whole list. Whatever is left out is noted with its reason, which the start of a run prints.

Only names, content and `data.validation` decide, so all machines select the same files. That rules out the
optional package `datasets`, whose choice may change with its version, and which takes Dolma's attributes and lists of
addresses for documents.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Collection, Hashable
from typing import Any

from orchestrator.data.corpus.side_files import PEEKED_BYTES, address_lists, is_about, side_arrays, side_files
from orchestrator.data.corpus.splits import (
    CARD,
    MAX_CARD_BYTES,
    ROWS,
    TrainFiles,
    held_out_files,
    is_named_held_out,
    train_files,
)
from orchestrator.data.errors import DataError
from orchestrator.data.formats.export_files import BESIDE_CHATS, exports_in
from orchestrator.data.formats.reading import Reading
from orchestrator.data.formats.sniffing import OWN, OWN_BEGINNING
from orchestrator.data.notes import Topic

SHARDS_MANIFEST = "tessera-shards.json"
SHARD_FILE = re.compile(r"shard-\d{5,}\.(tokens|receipt)|(index|repeats)-\d{5,}\.table|work-[\w-]+\.(part|receipt)")
"""What `tessera tokenize` writes."""

_LITTER = "system or backup file"
_MODEL = "model file"
_CARD = "about the dataset"
_NOT_DEFAULT = "not in the default train split of the dataset's card"
_ARRAY = "NumPy array beside the corpus"
_OF_WRITER = "a writer's bookkeeping"
SPLIT = "test or validation split"
VALIDATED = "held out for validation or evaluation"
_OTHER_SPLIT = "in another split than train, says the dataset's card"
_FILES = {
    _LITTER: r".*(zone\.identifier|com\.dropbox\.attr\w+)(:\$data)?|(eh)?thumbs\.db"
    r"|desktop\.ini|icon\r|~\$.*|.*~|#.*#|_success|nohup\.out|.*\.(lnk|webloc|swp|bak|tmp|crc|crdownload|pyc)",
    OWN: r"[0-9a-f]{32}\.(tokens|json|lock|shards)"
    r"|(conversations|held-out)-[0-9a-f]{32}\.(jinja|json)|.*\.addresses\.json",
    _MODEL: r"(tokenizer|tokenizer_config)(\.\d+|-[0-9a-f]{32})?\.json|(special_tokens_map|added_tokens)\.json"
    r"|(tokenizer|spiece)\.model|chat_template\.jinja|.*\.(safetensors|gguf|onnx|ckpt|pth?)",
    _OF_WRITER: r"_(common_)?metadata|_(started|committed)_\w+",
    "checksum or signature": r".*\.(md5|sha\d*|b3|crc32c?)(sums?)?(\.txt)?|.*\.etag"
    r"|.*\.(gz|zstd?|xz|bz2|parquet)\.(sig|asc)",
    "unfinished download": r".*\.(incomplete|aria2)|.*\.(gz|zstd?|xz|bz2|parquet|jsonl)\.(part|partial)",
    "no text": r".*\.(png|jpe?g|gif|webp|bmp|ico|tiff?|heic|mp[34]|wav|flac|ogg|mov|woff2?|ttf|otf|so|dylib|dll|exe)",
}
"""Reason -> names, in lower case."""
_ANY_FILE = re.compile("|".join(f"(?P<n{number}>{names})" for number, names in enumerate(_FILES.values())), re.DOTALL)
_LITTER_FOLDERS = frozenset(
    {"__macosx", "$recycle.bin", "system volume information", "lost+found", "@eadir", "__pycache__", "node_modules"}
)
_CHECKPOINT = re.compile(r"[ht]\d{4}-c\d{10}")
_REPORT_FILES = frozenset({"events.jsonl", "report.json", "report.html", "decisions.jsonl"})
_SECTIONS = frozenset(
    b"run_id model optimizer train data layout consensus codec averaging checkpoint mesh local emulate faults churn "
    b"telemetry limits ray".split()
)
_HUB = "hf://"
_HUB_FILE = re.compile(r"datasets/(?P<name>[^/@]+/[^/@]+)(@(?P<revision>[^/]+))?/(?P<path>.+)")
_SHOWN_NAMES = 8
_CARD_BEGINNING = re.compile(
    rb"(\xef\xbb\xbf)?---\s.*?^(license|configs|dataset_info|task_categories|size_categories|pretty_name):",
    re.DOTALL | re.MULTILINE,
)


class Selection:
    """Says which files and folders to leave out, and why.

    Each `of_...` method takes the folder that is searched, with its last slash, and paths relative to it.
    """

    def __init__(self, file_system: Any, reading: Reading, source: str = "") -> None:
        self._file_system = file_system
        self._notes = reading.notes
        self._source = source
        self._is_validation = reading.is_validation
        self._held_out = reading.held_out
        self._has_card = False

    def leave(self, path: str, reason: str) -> None:
        """Note that a file or folder is left out."""
        self._notes.add(Topic.LEFT, reason, path)

    def is_held_out(self, path: str) -> bool:
        """Whether the run validates or evaluates on the file with this whole path."""
        return bool(self._held_out) and file_key(self._file_system, path) in self._held_out

    def of_file(self, root: str, path: str) -> str:
        """Return why a file is left out; nothing if it is taken."""
        name = path.rpartition("/")[2].lower()
        self._has_card |= path == CARD
        if name.endswith(".txt") and not name.startswith("~$") and name.count(".") == 1:  # most files of a large corpus
            return ""
        if match := _ANY_FILE.fullmatch(name):
            # The group `n<i>` that has matched belongs to reason i.
            return list(_FILES)[int(str(match.lastgroup)[1:])]
        # A YAML file is left out if it is a config of Tessera.
        if name.endswith((".yaml", ".yml")):
            sections = set(re.findall(rb"^(\w+):", self._peek(root + path), re.MULTILINE))
            is_config = sections <= _SECTIONS and sections - {b"model", b"data"}
            return OWN if is_config or re.search(rb"^data:\s+\{?\s*source:", self._peek(root + path), re.M) else ""
        if name.endswith((".log", ".out")):  # it grows while the run lasts
            return OWN if OWN_BEGINNING.search(self._peek(root + path)) else ""
        return _CARD if name == "readme.md" and _CARD_BEGINNING.match(self._peek(root + path)) else ""

    def of_folder(self, root: str, path: str, entries: Callable[[], Collection[str]]) -> str:
        """Return why a folder, whose path ends with a slash, is left out; nothing if it is searched."""
        *above, name = (root + path)[:-1].split("/")
        if name.lower() in _LITTER_FOLDERS:
            return _LITTER
        if name in ("_temporary", "_spark_metadata", "_delta_log"):
            return _OF_WRITER
        if _CHECKPOINT.fullmatch(name):
            return OWN
        inside = set(entries())
        # Recognise the folders that Tessera writes by the files in them.
        if above[-1:] == ["outputs"] and inside & {"metrics.jsonl", *_REPORT_FILES}:
            return OWN
        if ("metrics.jsonl" in inside and inside & _REPORT_FILES) or {"roster.json", "owner"} <= inside:
            return OWN
        if inside & {
            "libraries.log",
            "identity.key",
            "owner.key",
            SHARDS_MANIFEST,
            "shard-00000.tokens",
            "work-job.receipt",
        }:
            return OWN
        if name == "runs" and any(
            b'"process_table"' in self._peek(root + path + entry) for entry in sorted(inside)[-3:]
        ):
            return OWN
        if name == "wandb" and inside & {"logs", "latest-run", "debug.log"}:
            return OWN
        if inside & {"pyvenv.cfg", "conda-meta"}:
            return "Python environment"
        is_model = any(entry.endswith(".safetensors") or entry == "tokenizer_config.json" for entry in inside)
        return (
            _MODEL if is_model and not any(entry.endswith((".jsonl", ".csv", ".parquet")) for entry in inside) else ""
        )

    def of_dataset(self, root: str, paths: list[str]) -> list[str]:
        """Return the paths without what a dataset has beside its training data: its card and its other splits.

        Raises DataError if the dataset's files are elsewhere, or if one of the Hub has several configurations.
        """

        def peek(path: str) -> bytes:
            return self._peek(root + path)

        _, beside = exports_in(paths, peek)
        arrays = side_arrays(paths)
        for path in sorted({*beside, *arrays}):
            self.leave(path, BESIDE_CHATS if path in beside else _ARRAY)
        paths = [path for path in paths if path not in beside and path not in arrays] if beside or arrays else paths
        if lists := address_lists(paths, peek):
            raise self._not_downloaded(root, lists)
        card = train_files(self._peek(root + CARD, MAX_CARD_BYTES), paths) if self._has_card else TrainFiles()
        if card.choices:
            self._report_choices(root, card.choices)
        side = side_files(paths, peek)
        held_out = held_out_files([path for path in paths if path not in side], by_pairs=not self._is_validation)
        default = set(card.default)
        taken = []
        for path in paths:
            if path in side or (held_out and is_about(path)):
                self.leave(path, _CARD)
            elif self.is_held_out(root + path):
                self.leave(path, VALIDATED)
            elif path in held_out:
                self.leave(path, SPLIT)
            elif default and path not in default:
                self.leave(path, _NOT_DEFAULT)
            elif path in card.other_splits and not self._is_validation:
                self.leave(path, _OTHER_SPLIT)
            else:
                taken.append(path)
                if not (default or self._is_validation) and ROWS.fullmatch(path.lower()) and is_named_held_out(path):
                    self._notes.add(Topic.DOUBTFUL, f"a {SPLIT}", path)
        return taken

    def _not_downloaded(self, root: str, lists: list[str]) -> DataError:
        path = root + lists[-1]
        fetch = ""
        if self._source.startswith(_HUB) and (file := _HUB_FILE.fullmatch(path)):
            path = file["path"]
            words = ["hf", "download", file["name"], path, "--repo-type", "dataset", "--local-dir", "."]
            words += ["--revision", file["revision"]] if file["revision"] else []
            fetch = f"`{shlex.join(words)}` and "
        elif "://" in self._source:
            path = path.rpartition("/")[2]
            fetch = "a copy of it here and "
        return DataError(
            f"data.source '{self._source}' has no documents, only lists of their addresses ({_listed(lists)}); "
            f"download the files of a list with {fetch}`wget -x -P corpus -i {shlex.quote(path)}`, and set "
            "data.source=corpus."
        )

    def _report_choices(self, root: str, choices: dict[str, list[str]]) -> None:
        """Warn that a dataset has several configurations and no default. Raises DataError for one on the Hub.

        There, all configurations together may be terabytes, whereas a folder has what its owner has chosen.
        """
        name = min(choices, key=lambda name: len(choices[name]))
        protocol = self._source[: self._source.index("://") + 3] if "://" in self._source else ""
        setting = shlex.quote(f"data.source={protocol}{root}{choices[name][0]}")
        advice = f"name the files of one, such as {setting} for {name}"
        if protocol == _HUB:
            raise DataError(
                f"data.source '{self._source}' has several configurations ({_listed(choices)}), and its card names no "
                f"default; {advice}."
            )
        self._notes.add(Topic.CONFIGURATIONS, _listed(choices), advice)

    def _peek(self, path: str, size: int = PEEKED_BYTES) -> bytes:
        """Return the beginning of a file, or nothing if it cannot be read. Reading it later reports why."""
        try:
            return bytes(self._file_system.cat_file(path, 0, size)) if self._file_system.isfile(path) else b""
        except OSError:
            return b""


def file_key(file_system: Any, path: str) -> Hashable:
    """Return what is equal for all names of one file, also for symbolic and hard links. Raises OSError."""
    if "file" not in file_system.protocol:
        return str(file_system.unstrip_protocol(path))
    status = os.stat(path)
    return (status.st_dev, status.st_ino) if status.st_ino else os.path.realpath(path)


def _listed(names: Collection[str]) -> str:
    more = f" and {len(names) - _SHOWN_NAMES:,} more" if len(names) > _SHOWN_NAMES else ""
    return ", ".join(list(names)[:_SHOWN_NAMES]) + more
