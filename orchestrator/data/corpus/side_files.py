"""Recognises what a published dataset, or its download, has beside its documents."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

from orchestrator.data.corpus.splits import COMPRESSED, ROWS

_ABOUT = re.compile(
    r"(readme|licen[cs]es?|copying|notice|citation|changelog|datasheet|terms)([._-]\w+)?(\.(md|txt|rst|cff|bib))?"
    r"|dataset_(infos?|dict)\.json|dataset-metadata\.json|(md5|sha\d*|check)_?sums?(\.\w+)?"
)
_SCRIPT = re.compile(r"[^/]*\.(py|sh|ipynb)")
_BOOKKEEPING = re.compile(
    r"(.*[._-])?(stats|statistics|meta|metadata|manifest|index|licenses|languages|results|croissant|schema|summary)"
    r"\.(jsonl?|csv|tsv|ya?ml)|.*\.paths(\.gz)?|wget-log.*|robots\.txt|index\.html.*|(download|wget|aria2c?)\.log"
)
_LISTED = re.compile(
    rb"(\w+://\S+|[0-9a-fA-F]{32,128}([ \t*]+.+)?|\S+\.(gz|zstd?|xz|bz2|parquet|jsonl?)([ \t]+\w+)*|#.*)?\s*"
)
"""A line of a list of addresses, checksums or files."""
_HAS_TEXT = re.compile(rb"\b(text|content|messages|conversations|prompt|instruction|question)\b", re.IGNORECASE)
_MAX_PEEKED = 200
"""With more other files than this, a folder is no download of rows."""


def is_about(path: str) -> bool:
    """Whether a file's name is that of a dataset's card, licence or list of checksums."""
    return bool(_ABOUT.fullmatch(path.rpartition("/")[2].lower()))


def side_files(paths: Sequence[str], peek: Callable[[str], bytes]) -> set[str]:
    """Return the files that only describe the files of rows among `paths`. `peek` returns the beginning of one."""
    rows = {path for path in paths if ROWS.fullmatch(path.lower()) and not is_about(path)}
    if not rows:
        return set()
    others = [path for path in paths if path not in rows]
    side = set()
    if len(others) <= _MAX_PEEKED:
        side = {path for path in others if _is_list(peek(path)) or _BOOKKEEPING.fullmatch(_name(path))}
    packed = {path for path in rows if COMPRESSED.search(path.lower()) or path.lower().endswith(".parquet")}
    loose = rows - packed
    if packed and len(loose) <= _MAX_PEEKED:
        depth = min(path.count("/") for path in packed)
        suspects = (path for path in loose if path.count("/") < depth or _BOOKKEEPING.fullmatch(_name(path)))
        side |= {path for path in suspects if not _HAS_TEXT.search(peek(path))}
    side |= _attributes(rows)
    described = {path for path in others if is_about(path) or _SCRIPT.fullmatch(path.lower())}
    if side.union(described).issuperset(others):  # among a person's texts, a README or a script is one of them
        return side | described
    return side | {path for path in described if is_about(path)} if packed else set()


def _name(path: str) -> str:
    return path.rpartition("/")[2].lower()


def _is_list(beginning: bytes) -> bool:
    lines = beginning.removeprefix(b"\xef\xbb\xbf").splitlines()
    whole = lines[:-1] or lines  # the last one may be cut
    return any(line.strip() and not line.startswith(b"#") for line in whole) and all(map(_LISTED.fullmatch, whole))


def _attributes(rows: set[str]) -> set[str]:
    """Return the files in which Dolma's toolkit keeps scores, in a folder beside that of the documents."""
    parents = {f"/{path}".partition("/documents/")[0] for path in rows if "/documents/" in f"/{path}"}
    return {
        path for path in rows if "/attributes/" in f"/{path}" and f"/{path}".partition("/attributes/")[0] in parents
    }
