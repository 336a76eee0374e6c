"""Reads one message of the JSON that Telegram Desktop, DiscordChatExporter and Meta's Messenger export."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from orchestrator.readers.chats.dialogues import Message

_DISCORD_SAID = ("Default", "Reply", 0, 19)
"""The other types are notices, such as that somebody has joined."""
_DISCORD_EMOJI = re.compile(r"<a?(:\w+:)\d+>")
_DISCORD_REFERENCE = re.compile(r"<(?:@[!&]?|#|t:)\d+(?::\w)?> ?")
_META_ATTACHMENTS = ("photos", "videos", "audio_files", "files", "gifs", "media")
_META_NOTICE = re.compile(r"(Reacted \S{1,8} to your message|Liked a message|.{1,60} sent an attachment\.) ?")


def _telegram(message: Mapping[str, Any]) -> Message:
    if message.get("type") == "service":
        opens_topic = message.get("action") == "topic_created"
        return Message(id=str(message.get("id", "")), opens_topic=True) if opens_topic else Message()
    text = message.get("text") or ""
    if isinstance(text, list):  # links and bold words are parts of their own
        text = "".join(part if isinstance(part, str) else part["text"] for part in text)
    is_sticker = message.get("media_type") == "sticker"
    return Message(
        sender=message.get("from") or str(message.get("from_id") or "Deleted Account"),
        text=text.strip(),
        time=_seconds(message.get("date")),
        has_attachment=not is_sticker and any(key in message for key in ("photo", "file", "poll")),
        id=str(message.get("id", "")),
        replies_to="" if "reply_to_peer_id" in message else str(message.get("reply_to_message_id", "")),
        is_forwarded="forwarded_from" in message,
        account=str(message.get("from_id") or ""),
        may_be_in_topic=True,
    )


def _discord(message: Mapping[str, Any]) -> Message:
    if message.get("type", 0) not in _DISCORD_SAID:
        return Message()
    author = message["author"]
    account = author.get("name") or author.get("username") or ""
    reference = message.get("reference") or message.get("message_reference") or {}
    return Message(
        sender=author.get("nickname") or author.get("global_name") or account,
        text=_DISCORD_REFERENCE.sub("", _DISCORD_EMOJI.sub(r"\1", message.get("content") or "")).strip(),
        time=_seconds(message.get("timestamp")),
        has_attachment=bool(message.get("attachments")),
        id=str(message.get("id", "")),
        replies_to=str(reference.get("messageId") or reference.get("message_id") or ""),
        account=account,
    )


def _meta(message: Mapping[str, Any]) -> Message:
    text = _repaired(message.get("content") or message.get("text") or "").strip()
    is_notice = any(message.get(key) for key in ("is_unsent", "isUnsent")) or "call_duration" in message
    milliseconds = message.get("timestamp_ms", message.get("timestamp"))
    return Message(
        sender=_repaired(message.get("sender_name") or message.get("senderName") or ""),
        text="" if is_notice or _META_NOTICE.fullmatch(text) else text,
        time=None if milliseconds is None else milliseconds / 1000,
        has_attachment=any(message.get(key) for key in _META_ATTACHMENTS),
    )


def _repaired(text: str) -> str:
    """Meta writes each byte of UTF-8 as a character of its own."""
    with suppress(UnicodeError):
        return text.encode("latin-1").decode()
    return text


def _seconds(time: object) -> float | None:
    with suppress(ValueError):
        moment = datetime.fromisoformat(str(time))
        return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
    return None


READERS: Mapping[str, Callable[[Mapping[str, Any]], Message]] = {
    "Telegram": _telegram,
    "Discord": _discord,
    "Messenger": _meta,
}
"""The reader for each name of `messenger_of`. With other objects, it raises AttributeError, KeyError or TypeError."""
