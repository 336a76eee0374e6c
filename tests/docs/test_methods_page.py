"""The file that a reader puts together from docs/howto/methods.md passes its own test."""

import runpy

import pytest

from tessera import registry
from tests.docs.pages import ROOT, blocks


@pytest.mark.slow
def test_the_pages_methods_pass_the_pages_test(tmp_path, monkeypatch):
    monkeypatch.setattr(registry, "_parts", {})
    page = blocks(ROOT / "docs" / "howto" / "methods.md")
    file = tmp_path / "my_methods.py"
    file.write_text("\n".join(block.text for block in page if block.language == "python"))
    runpy.run_path(str(file))["test_methods_survive_a_kill"](tmp_path, monkeypatch)
