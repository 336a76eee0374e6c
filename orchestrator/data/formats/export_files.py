"""Finds the chats among the files of a chat program's export, which is a zip archive or a folder.

Exports of ChatGPT, Claude, Telegram and WhatsApp come with *companions*: account data, ratings and media. Those must
not be trained on, so the selection of a folder's files and the reader of archives both ask `exports_in`.
"""

from __future__ import annotations

import re
import zipfile
from collections.abc import Callable, Collection, Mapping

from orchestrator.data.chats.messenger_signs import begins_with_stamp

BESIDE_CHATS = "beside the chats of an export"
RATINGS = "message_feedback.json"
"""ChatGPT has its ratings in this file, beside the chats."""

_CONVERSATIONS = re.compile(r"(.*/)?conversations(-\d+)?\.json")
_OF_ASSISTANT = re.compile(rb'"(mapping|current_node|default_model_slug|chat_messages)"\s*:')
_ACCOUNT_FILES = ("chat.html", "user.json", "users.json")
_TELEGRAM = re.compile(r"(.*/)?result\.json")
_OF_TELEGRAM = re.compile(rb'"(date_unixtime|from_id|actor_id|personal_information)"\s*:')
_TELEGRAM_MEDIA = re.compile(r"(photos|files|stickers|contacts|chats|profile_pictures|\w*(video|voice)_\w+)/.*")
_WHATSAPP = re.compile(r"(.*/)?(_chat|[^/]*whatsapp[^/]*)\.txt", re.IGNORECASE)
_WHATSAPP_MEDIA = re.compile(r"\d{8}-[^/]*\.(?!txt$)\w+|[A-Z]{3}-\d{8}-WA\d+[^/]*|[^/]*\.(vcf|opus)")
_ANY_CHATS = re.compile(f"{_CONVERSATIONS.pattern}|{_TELEGRAM.pattern}|{_WHATSAPP.pattern}", re.IGNORECASE)
_PEEKED_BYTES = 2**13


def exports_in(paths: Collection[str], peek: Callable[[str], bytes]) -> tuple[set[str], set[str]]:
    """Return the files that have the chats of an export, and those that only came with them.

    `peek` returns the beginning of a file.

        program            chats                              companions
        ChatGPT, Claude    conversations.json                 the ratings, or in a whole export all other files
        Telegram           result.json                        folders such as photos/ and voice_messages/
        WhatsApp           _chat.txt, WhatsApp Chat ....txt   IMG-20260201-WA0001.jpg, 00000012-PHOTO-....jpg, *.vcf
    """
    chats = set()
    paths = set(paths)
    companions: dict[str, re.Pattern[str]] = {}
    for path in sorted(filter(_ANY_CHATS.fullmatch, paths)):
        folder = path[: path.rfind("/") + 1]
        if _CONVERSATIONS.fullmatch(path) and _OF_ASSISTANT.search(peek(path)):
            # With the account's files, the folder is a whole export, and all else in it is a companion.
            is_whole = any(folder + name in paths for name in _ACCOUNT_FILES)
            companions[folder] = re.compile(".*" if is_whole else re.escape(RATINGS))
        elif _TELEGRAM.fullmatch(path) and _OF_TELEGRAM.search(peek(path)):
            companions[folder] = _TELEGRAM_MEDIA
        elif _WHATSAPP.fullmatch(path) and begins_with_stamp(peek(path).decode("utf-8-sig", "replace")):
            companions.setdefault(folder, _WHATSAPP_MEDIA)
        else:
            continue
        chats.add(path)
    beside = {path for path in paths if _is_companion(path, companions)} if companions else set()
    return chats, beside - chats


def _is_companion(path: str, companions: Mapping[str, re.Pattern[str]]) -> bool:
    """Whether a file matches the pattern of one of the folders above it."""
    starts = (0, *(slash.end() for slash in re.finditer("/", path)))
    return any(path[:at] in companions and companions[path[:at]].fullmatch(path, at) for at in starts)


def chats_in(archive: zipfile.ZipFile) -> list[str]:
    """Return the names of the files with chats in an archive, sorted."""

    def peek(name: str) -> bytes:
        with archive.open(name) as file:
            return file.read(_PEEKED_BYTES)

    return sorted(exports_in(set(archive.namelist()), peek)[0])


def ratings_path(path: str) -> str:
    """Return where the ratings of a file of chats would be; nothing if its name is not that of ChatGPT's."""
    is_named = path.endswith(".json") and _CONVERSATIONS.fullmatch(path)
    return path[: path.rfind("/") + 1] + RATINGS if is_named else ""
