"""The other definitions that earlier releases made of a tokenizer's files, so that a stored run keeps its tokens."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class EarlierDefinitions:
    """Each is the content of a tokenizer.json, and is empty if it equals today's."""

    split_by_class: str = ""
    """The one that splits text as the tokenizer's class does; see `splitting.py`. Its ids mean the same."""
    with_fewer_tokens: str = ""
    """The one that adds only the tokens which tokenizer_config.json lists."""

    def all(self) -> list[str]:
        """Return those that differ from today's."""
        return [definition for definition in (self.split_by_class, self.with_fewer_tokens) if definition]
