"""Takes the user's folders and credentials out of what people pass on: reports, decisions files and manifests.

Of an absolute path only the last name stays: `.../corpus.txt`. A URL loses user and password, and with HTTP its query.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

_LOCAL = r"(?:(?:file|local)://|sqlite:///)?"
_PATH = re.compile(rf"{_LOCAL}(~?/.*)", re.DOTALL)
_NAME = r"[^\s/'\"`,;:()\[\]{}<>]+"
_USER = re.compile(r"(?<=://)(?:[^\s/:]*:(?!\d+/)\S*|[^\s/]*)@")
"""The `user:password@` or `user@` of a URL. A password may contain slashes, but `host:port/` is not taken for one."""
_QUERY = re.compile(r"(https?://[^\s?]*)\?[^\s'\"]*")
_SECRET = re.compile(r"([?&;](?:password|passwd|pwd|token|secret|sig)=)[^\s&;'\"]*", re.IGNORECASE)
"""The URL of a database may have its password in the query."""
REPORT_TEXTS = ("command", "events", "incidents", "totals")
"""The keys of a report whose free text may mention paths."""
PROMPTS = "prompts"
"""The setting `telemetry.prompts`. Its texts are for the model, and stay unchanged even if they look like paths."""


def shareable(settings: Any) -> Any:
    """Return settings, nested in any way, without folders and credentials."""
    return _map(settings, _setting)


def without_credentials(text: str) -> str:
    """Return a text whose URLs have no user, no password, and with HTTP no query, which may be a signature."""
    return _SECRET.sub(r"\1", _QUERY.sub(r"\1", _USER.sub("", text)))


def _setting(value: str) -> str:
    """Shorten a value that is a path. In any other value, hide the paths and credentials that it mentions."""
    path = _PATH.fullmatch(value)
    if path:
        return _short(path[1])
    return _hider(())(value) if "/" in value else value


def shareable_report(report: Mapping[str, Any]) -> dict[str, Any]:
    """Return the content of a report without folders and credentials."""
    try:
        words = shlex.split(report["command"])
    except ValueError:
        words = []
    # Collect the paths that the report may mention. Of an argument `key=value`, take the value.
    arguments = [word.split("=", 1)[-1] if word[:1] != "/" else word for word in words]
    hide = _hider([*_texts(report["config"]), *arguments])
    hidden = {name: _map(report[name], hide) for name in REPORT_TEXTS if name in report}
    if prompts := [word for word in words if word.startswith(f"telemetry.{PROMPTS}=")]:
        hidden["command"] = shlex.join(word if word in prompts else hide(word) for word in words)
    return {**report, **hidden, "config": shareable(report["config"])}


def _hider(values: Iterable[str]) -> Callable[[str], str]:
    """Return a function that shortens the paths in a text, and removes credentials from its URLs.

    A space normally ends a path. The paths among `values`, their parents and the home folder are recognized even if
    their names have spaces.
    """
    paths = {match[1] for value in values if (match := _PATH.fullmatch(value))} | {os.path.expanduser("~")}
    folders = {path[:end] for path in paths for end in range(2, len(path) + 1) if path[end : end + 1] in ("", "/")}
    # A path does not begin inside a word or a URL. It starts with the longest known folder that fits, or else with
    # `/name` or `~/name`, and further names may follow.
    known = "".join(f"{re.escape(folder)}(?!\\w)|" for folder in sorted(folders, key=len, reverse=True))
    pattern = re.compile(rf"(?<![\w/.~*%)\]}}>-]){_LOCAL}((?:{known}~?/{_NAME})(?:/+{_NAME})*)")

    def shortened(match: re.Match[str]) -> str:
        has_no_folder = match[1].rfind("/") == 0 and match[1] != os.path.expanduser("~")  # as in </s>
        return match[0] if has_no_folder else _short(match[1])

    def hide(text: str) -> str:
        if "/" not in text:
            return text
        return pattern.sub(shortened, without_credentials(text))

    return hide


def _short(path: str) -> str:
    path = path.rstrip("/")
    return "~" if path in ("~", os.path.expanduser("~")) else f".../{os.path.basename(path)}"


def _map(value: Any, change: Callable[[str], str]) -> Any:
    """Apply `change` to every string in nested mappings and lists, except to the prompts."""
    if isinstance(value, Mapping):
        return {name: item if name == PROMPTS else _map(item, change) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_map(item, change) for item in value]
    return change(value) if isinstance(value, str) else value


def _texts(value: Any) -> Iterator[str]:
    """Yield every string in nested mappings and lists."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        items = value.values() if isinstance(value, Mapping) else value
        for item in items:
            yield from _texts(item)
