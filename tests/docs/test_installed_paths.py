"""Help, messages and guides name no file that only a clone has."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

from orchestrator.config.explanation import markdown_page
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from tests.docs.pages import ROOT
from tests.shape.modules import load

OF_A_CLONE = re.compile(r"(?<![\w/])(cluster_configs|docs|scripts|examples)/[\w*]|pip install '?\.")
INSTALLED = ("tessera", "orchestrator", "actors", "sharding", "checkpoint")
ABOUT_A_CLONE = ("kubernetes.md",)


@pytest.mark.slow
def test_help_and_messages() -> None:
    """All texts of the code but its docstrings; those of settings are shown by `tessera config`."""
    texts = [markdown_page(), *(path.read_text() for path in RUN_CONFIGS.glob("*.yaml"))]
    for module in (one for name, one in load().items() if name.partition(".")[0] in INSTALLED):
        nodes = list(ast.walk(module.tree))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        texts += [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    assert len(texts) > 1000
    assert [line for text in texts for line in text.splitlines() if OF_A_CLONE.search(line)] == []


@pytest.mark.parametrize("page", sorted((ROOT / "docs" / "howto").glob("*.md")), ids=lambda page: page.name)
def test_guides(page: Path) -> None:
    """A paragraph, with the code block after it, may name one if it says that it is about a clone."""
    paragraphs = re.split(r"\n\n(?!```|<!--)", page.read_text()) if page.name not in ABOUT_A_CLONE else []
    assert [text for text in paragraphs if OF_A_CLONE.search(text) and "clone" not in text] == []
