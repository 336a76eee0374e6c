"""Removes pictures and other files that a text has in base64. One of them can outweigh all notes of a folder."""

from __future__ import annotations

import re

PICTURES = "embedded pictures"

_DIGIT = rb"[A-Za-z0-9+/]"
_WRAPPED = rb"%b{0,76}+(?:\r?\n%b{60,76}+(?!%b))++(?:\r?\n%b{1,76}+(?=[=\r\n\"')>]|\Z))?" % ((_DIGIT,) * 4)
_CONTENT = rb"(?:%b|%b{64,}+)={0,2}" % (_WRAPPED, _DIGIT)
"""Base64 in wrapped lines, or at least 64 digits in one. Anything shorter is more likely an example in a text about
`data:` addresses."""
_ADDRESS = rb"data:[\w.+-]{1,40}/[\w.+;=-]{1,120}?;base64," + _CONTENT
_SIGNATURES = (b"iVBORw0KGgo", b"/9j/4", b"R0lGOD")
"""PNG, JPEG and GIF, which notebooks and mails have without an address."""
# One alternative a line: a Markdown image, an HTML image, a Markdown link definition, and a bare address or picture.
_PICTURE = re.compile(
    rb"!\[(?P<words>[^\[\]\n]{0,300}+)\]\(<?%b(?:>?(?: \"[^\"\n]*+\")?\)|\n?\Z)" % _ADDRESS
    + rb"|<img\b[^<>]{0,500}?%b(?:[^<>]{0,500}+>|\Z)" % _ADDRESS
    + rb"|(?m:^\[[^\[\]\n]{1,100}+\]: <?%b>?)" % _ADDRESS
    + rb"|%b|(?<!%b)(?:%b)%b" % (_ADDRESS, _DIGIT, b"|".join(_SIGNATURES), _CONTENT)
)
_ANY_SIGN = (b";base64,", *_SIGNATURES)
_REST = re.compile(rb"(?:%b{60,}+\n?)*+(?:%b*+={0,2}(?:\)|\"[^<>]{0,500}+>))?" % (_DIGIT, _DIGIT))
_OPEN_END = re.compile(rb"%b{60}\n?\Z" % _DIGIT)


def may_have_pictures(text: bytes) -> bool:
    """Whether `without_pictures` may change a text. This is much faster."""
    return any(map(text.__contains__, _ANY_SIGN))


def without_pictures(text: bytes) -> tuple[bytes, int]:
    """Return a text with only the description of each picture, and their number."""
    if not may_have_pictures(text):
        return text, 0
    return _PICTURE.subn(lambda picture: picture["words"] or b"", text)


class PictureFilter:
    """Applies `without_pictures` to the consecutive documents of one large file, whose cuts may lie in a picture."""

    def __init__(self) -> None:
        self.count = 0
        self._is_inside = False

    def __call__(self, document: bytes) -> bytes:
        """Return the next document without pictures."""
        rest = _REST.sub(b"", document, count=1) if self._is_inside else document
        plain, count = without_pictures(rest)
        self.count += count
        # The next document begins inside a picture if this one ended in base64 that has been removed.
        self._is_inside = bool(_OPEN_END.search(document[-61:])) and not _OPEN_END.search(plain[-61:])
        return plain
