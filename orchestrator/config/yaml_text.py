"""Reads YAML with all values as text: the type of a setting decides what `off` or `1e-3` means, not YAML.

`OmegaConf.load` would follow YAML 1.1 before any type is known. It reads `run_id: 0123` as 83, the commit `12e45` as a
float, and the column `no` as False, and nothing could get the text back.
"""

from __future__ import annotations

import contextlib
import os
import re
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from itertools import chain
from pathlib import Path
from typing import Any

import yaml

from checkpoint.storage.written_paths import file_url_path
from orchestrator.config.run_config import ConfigError
from orchestrator.config.settings import sections, user_settings

MAX_BYTES = 4 << 20
MAX_VALUES = 200_000
"""The most values of a document, with each alias counted as all that it stands for."""
MAX_DEPTH = 30
LONG_TEXT = 64 << 10
"""PyYAML's own parser has the better messages, but takes seconds for a megabyte. Longer texts go to libyaml."""
_TEXT_TAG = "tag:yaml.org,2002:str"
_LINE = re.compile(r"( *)([A-Za-z_][\w.]*)(.*)")
_OPEN_VALUE = re.compile(r"\s*:\s*(&\S+\s*)?(#.*|[|>\[{].*)?")
"""The text after a key that makes the deeper lines below it a part of the value."""
_SEPARATORS = (
    (r":[^\s]", "has no space after its colon"),
    (r"\s*=", "has = in the place of a colon"),
    (r"\s*[;\uff1a]", "has another character than a plain colon"),
    (r"\s+[^\s:]|\s*$", "has no colon"),
)


class Unquoted(str):
    """Text that YAML had without quotes, so that it may stand for a number or a truth value."""

    __slots__ = ()


class _TextLoader(yaml.SafeLoader):  # type: ignore[misc]  # PyYAML has no types
    """Reads numbers, booleans and dates as text, and refuses a key that is given twice."""

    def __init__(self, text: str | bytes) -> None:
        super().__init__(text)
        self._nodes = 0
        if len(text) > LONG_TEXT:
            parser = yaml.CSafeLoader(text)
            self.check_event = parser.check_event
            self.peek_event = parser.peek_event
            self.get_event = parser.get_event

    def compose_node(self, parent: Any, index: Any) -> Any:
        self._nodes += 1
        if self._nodes > MAX_VALUES:
            raise ConfigError(f"it has more than {MAX_VALUES:,} values")
        return super().compose_node(parent, index)

    def construct_document(self, node: Any) -> Any:
        """Refuse a document that would be too large or too deep with its aliases expanded, then construct it."""
        pending = [(node, 0)]
        values = 0
        characters = 0
        while pending:
            current, depth = pending.pop()
            if isinstance(current, yaml.ScalarNode):
                characters += len(current.value)
            else:
                inner = (
                    current.value
                    if isinstance(current, yaml.SequenceNode)
                    else list(chain.from_iterable(current.value))
                )
                pending += [(child, depth + 1) for child in inner]
                values += len(inner)
            if depth > MAX_DEPTH:
                raise ConfigError(f"it is nested too deeply: more than {MAX_DEPTH} levels, or an alias inside itself")
            if values > MAX_VALUES or characters > MAX_BYTES:
                limit = f"{MAX_VALUES:,} values or {MAX_BYTES >> 20} MiB"
                raise ConfigError(f"with its aliases it has more than {limit}")
        return super().construct_document(node)

    def construct_mapping(self, node: Any, deep: bool = False) -> dict[Any, Any]:
        seen: set[str] = set()
        for key in (key for key, _ in node.value if isinstance(key, yaml.ScalarNode)):
            if key.value in seen:
                raise yaml.MarkedYAMLError(problem=f"{key.value} is given twice", problem_mark=key.start_mark)
            seen.add(key.value)
        mapping: dict[Any, Any] = super().construct_mapping(node, deep)
        return mapping

    def construct_text(self, node: Any) -> str:
        """Return a scalar as text, marked as `Unquoted` unless quotes, a block style or `!!str` make it a string."""
        text: str = self.construct_scalar(node)
        is_tagged_as_text = node.tag == _TEXT_TAG and self.resolve(yaml.ScalarNode, text, (True, False)) != _TEXT_TAG
        return text if node.style or is_tagged_as_text else Unquoted(text)


for _tag in ("str", "bool", "int", "float", "timestamp"):
    _TextLoader.add_constructor(f"tag:yaml.org,2002:{_tag}", _TextLoader.construct_text)


def parse_yaml(text: str | bytes) -> Any:
    """Return the nested lists, mappings and texts of a YAML document.

    An empty value is None, and a text without quotes is `Unquoted`.

    Raises ConfigError with the reason, and the line in a text of several lines.
    """
    try:
        return yaml.load(text, _TextLoader)
    except yaml.MarkedYAMLError as error:
        raise ConfigError(_reason(text, error)) from None
    except yaml.reader.ReaderError as error:
        raise ConfigError(f"it is not text in UTF-8 (see byte {error.position})") from None
    except RecursionError:
        raise ConfigError("it is nested too deeply") from None


def read_yaml_text(path: Path) -> str:
    """Return the text of a file in UTF-8, or in UTF-16 with its mark. Raises OSError, and ValueError with a reason."""
    with path.open("rb") as file:
        content = file.read(MAX_BYTES + 1)
    if len(content) > MAX_BYTES:
        raise ValueError(f"it has more than {MAX_BYTES >> 20} MiB")
    try:
        text = content.decode("utf-16" if content.startswith((BOM_UTF16_LE, BOM_UTF16_BE)) else "utf-8-sig")
    except UnicodeDecodeError as error:
        raise ValueError(f"it is not text in UTF-8 (see byte {error.start})") from None
    # Text from web pages and chats has non-breaking spaces. Replace those that indent, or follow a dash or a colon.
    return re.sub(r"(?m)^[ \xa0]*(?:-\xa0)?|(?<=:)\xa0", lambda spaces: spaces[0].replace("\xa0", " "), text)


def read_config_file(path: str) -> dict[str, Any]:
    """Return the nested settings of a config file; see `parse_yaml`. Raises ConfigError."""
    if not path:
        raise ConfigError("--config is empty. Give the path of a config file, or leave it out to use the defaults.")
    try:
        content = read_yaml_text(Path(os.path.expanduser(file_url_path(path))))
    except FileNotFoundError:
        raise ConfigError(f"The config file {path} does not exist.") from None
    except IsADirectoryError:
        raise ConfigError(f"{path} is a folder. Give the path of a config file.") from None
    except (OSError, ValueError) as error:
        raise ConfigError(f"The config file {path} cannot be read: {error}.") from None
    if not content.strip():
        raise ConfigError(f"The config file {path} is empty. Without --config, all settings have their defaults.")
    try:
        loaded = parse_yaml(content)
    except ConfigError as error:
        raise ConfigError(f"The config file {path} cannot be read as YAML: {error}.") from None
    if loaded is None:  # only comments
        return {}
    if not isinstance(loaded, dict):
        raise ConfigError(f"The config file {path} must contain sections such as `model:` and `train:`.")
    return loaded


def _reason(text: str | bytes, error: yaml.MarkedYAMLError) -> str:
    """Turn PyYAML's error into a phrase with the line number, and with advice for common mistakes."""
    lines = (text if isinstance(text, str) else text.decode(errors="replace")).splitlines()
    marks = [mark.line for mark in (error.problem_mark, error.context_mark) if mark and mark.line < len(lines)]
    number = marks[0] if marks else 0  # what is missing at the end of the file belongs to the line where it began
    where = f"line {number + 1}: " if len(lines) > 1 else ""
    indentation = re.match(r"\s*", lines[number] if lines else "")
    if indentation and "\t" in indentation[0]:
        return f"{where}it is indented with a tab; use spaces"
    if error.context == "while scanning a double-quoted scalar" and "escape" in (error.problem or ""):
        return f"{where}a backslash has a meaning in double quotes; use single quotes, and / in paths"
    begins_oddly = error.context in ("while scanning an alias", "while scanning for the next token")
    if "\n" in str(text) and (begins_oddly or re.search("undefined alias|values are not", error.problem or "")):
        return f"{where}{error.problem}; put a value that begins with * % @ or has a colon in single quotes"
    return f"{where}{error.problem or error.context}"


def check_slips(path: str) -> None:
    """Raise ConfigError if a config file has a *slip*: a wrong indentation, or a missing colon or space.

    Call it for a file that has turned out to make no sense. YAML's own error often blames something else.
    """
    slip = ""
    file = Path(file_url_path(path)).expanduser()
    with contextlib.suppress(OSError, ValueError):
        slip = _first_slip(read_yaml_text(file)) if file.is_file() else ""  # a pipe cannot be read again
    if slip:
        raise ConfigError(f"The config file {path} cannot be read as YAML: {slip}.") from None


def _first_slip(text: str) -> str:
    """Return the line and the kind of the first slip at a known setting or section, or nothing.

    train:
      steps:20       no space after the colon
       seq_len: 8    indented unlike the setting before it
      model:         a section that is indented
    epochs: 2        a setting of the section `train` that is not indented
    """
    known = {*sections(), *user_settings(), *(key.rpartition(".")[2] for key in user_settings())}
    section = ""
    depth = None  # the indentation of the previous setting in `section`
    inside = False  # whether deeper lines continue the previous setting's value
    top = None  # the indentation of the file's first known key
    if not re.search("[:=\uff1a]", text):  # without any separator, even a full-width colon, this is no config
        return ""
    for number, line in enumerate(text.splitlines(), start=1):
        if not (match := _LINE.match(line)) or match[2] not in known:
            continue
        indent = len(match[1])
        name = match[2]
        rest = match[3]
        top = indent if top is None else top
        if inside and indent > (top if depth is None else depth):
            continue
        where = f"line {number}: {name}"
        is_of_section = f"{section}.{name}" in user_settings()
        if problem := next((problem for pattern, problem in _SEPARATORS if re.match(pattern, rest)), ""):
            return f"{where} {problem}; write `{name}:{'' if name in sections() and not is_of_section else ' value'}`"
        if indent <= top and is_of_section and name not in {*sections(), *user_settings()}:
            return f"{where} belongs to the section {section}; indent it"
        if indent > top and name in sections() and not is_of_section:
            return f"{where} is a section of its own; do not indent it"
        if indent > top and depth not in (None, indent):
            return f"{where} is indented by {indent} spaces, and the setting before it by {depth}; use the same number"
        section, depth = (name, None) if indent <= top else (section, indent)
        inside = bool(_OPEN_VALUE.fullmatch(rest)) and (indent > top or name not in sections() or "{" in rest)
    return ""
