"""Every command in a message or on a member's page can be pasted. The examples of `--help` are not messages."""

from __future__ import annotations

import ast
import re
import shlex
from collections.abc import Iterator
from functools import cache

import pytest

from orchestrator.cli.overview import subcommands
from orchestrator.cli.parser import argument_parser, parse_arguments
from orchestrator.config.loading import as_dict
from orchestrator.config.run_config import RunConfig
from orchestrator.run.participants.run_settings import flat
from tests.docs.pages import ROOT
from tests.shape.modules import load

VALUE = "\0"
"""Stands for what an f-string inserts."""
PARSERS = subcommands(argument_parser())
NAMES = "|".join(map(re.escape, PARSERS))
COMMAND = re.compile(rf"(?<=`)tessera (?:{NAMES})\b[^`]*|^ *tessera (?:{NAMES})\b.*?(?=  |$)", re.MULTILINE)
PLACEHOLDER = re.compile(r"(?<![\w./-])[A-Z][A-Z_-]*(?![\w./-])|\.\.\.|<\w+>")
FLAG_WITH_PLACEHOLDER = re.compile(r"(?: --[a-z-]+ |\b[a-z]+\.[a-z_]+=)[A-Z]+\b(?![\w'-])")
IS_PLACE = re.compile(r"(?i)^(?!.*shlex\.).*(path|url|file|folder|source)(?!\.(parent\.)?name|\w)")
"""Of an inserted expression: it looks like a place, and is not quoted."""


def texts_of(tree: ast.AST) -> Iterator[str]:
    """Yield the texts of a module without its docstrings. A place that is inserted unquoted is a placeholder."""
    skipped = {id(node.value) for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    for node in ast.walk(tree):
        if isinstance(node, ast.JoinedStr):
            skipped |= set(map(id, node.values))
            parts = (one.value if isinstance(one, ast.Constant) else _inserted(one.value) for one in node.values)
            yield "".join(parts)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in skipped:
            yield node.value


def _inserted(expression: ast.expr) -> str:
    return "<unquoted>" if IS_PLACE.search(ast.unparse(expression)) else VALUE


@cache
def messages() -> list[str]:
    parsers = [*PARSERS.values(), *subcommands(PARSERS["trustee"]).values()]
    examples = {line.strip() for parser in parsers for line in parser.epilog.splitlines()}
    texts = (text for module in load().values() for text in texts_of(module.tree) if text not in examples)
    page = (path.read_text() for path in (ROOT / "orchestrator" / "club" / "member_page" / "static").iterdir())
    return [*texts, *page]


def faults(text: str) -> list[str]:
    """Return what cannot be pasted of a text."""
    found = FLAG_WITH_PLACEHOLDER.findall(text)
    return found + [one for one in map(str.strip, COMMAND.findall(text)) if not _works(one)]


@cache
def _works(command: str) -> bool:
    words = shlex.split(command)[1:]
    if PLACEHOLDER.search(command):
        return False
    if len(words) == 1 or (words[0] == "trustee" and len(words) == 2) or (len(words) == 2 and words[1][:2] == "--"):
        return True  # it names a command or a flag, as a sentence does
    if words[1].startswith(VALUE) and words[0] == "keys":  # its action is inserted
        return True
    try:
        options = parse_arguments([word.strip(VALUE) or "1" for word in words])
    except SystemExit:
        return False
    keys = {one.partition("=")[0] for one in getattr(options, "set", ()) if "=" in one}
    return keys <= dict(flat(as_dict(RunConfig()))).keys()


@pytest.mark.slow
def test_no_message_has_a_command_that_cannot_be_pasted() -> None:
    assert sum(len(COMMAND.findall(text)) for text in messages()) > 150
    assert {fault for text in messages() for fault in faults(text)} == set()


@pytest.mark.parametrize(
    "source",
    [
        "say('Run `tessera backup FILE` now.')",
        "say('Run `tessera invite ... --out x`.')",
        "say('Run `tessera host --config YOUR-CONFIG --continue`.')",
        "say('Run `tessera contribute a.csv data.field=notes`.')",
        "say('Run `tessera host train.stepz=4`.')",
        "say(f'Run `tessera restore {path}`.')",
        "say('Add model.pretrained=FOLDER to it.')",
    ],
)
def test_each_kind_of_bad_advice_is_noticed(source: str) -> None:
    assert any(map(faults, texts_of(ast.parse(source))))
