"""The map in docs/architecture.md has every folder, and a reader of the core can skip the extensions."""

import re
import subprocess
import sys

import pytest

from tests.shape.extensions import EXTENSIONS
from tests.shape.modules import ROOT

PAGE = (ROOT / "docs" / "architecture.md").read_text()


def folders_below(heading):
    """Return the folders in the column with this heading, of all tables that have it."""
    found = []
    for table in re.findall(r"(?:^\|.*\n)+", PAGE, re.MULTILINE):
        head, *rows = ([cell.strip() for cell in row.split("|")] for row in table.splitlines())
        if heading in head:
            found += [name for row in rows for name in re.findall(r"`([\w/]+)/`", row[head.index(heading)])]
    return found


def folders_in(package):
    return sorted(path.parent.name for path in (ROOT / package).glob("*/__init__.py"))


def test_it_has_each_folder_of_the_orchestrator_once():
    assert sorted(folders_below("folder of `orchestrator/`")) == folders_in("orchestrator")


def test_it_has_each_extension_of_a_participant_and_each_folder_of_the_actors():
    extensions = {path.replace("/", ".") for path in folders_below("in a participant")}
    assert extensions == {name for name in EXTENSIONS if not name.startswith("orchestrator.")}
    core = [name for name in folders_in("actors") if f"actors.{name}" not in extensions and name != "migrations"]
    assert sorted(folders_below("folder of `actors/`")) == core


@pytest.mark.slow
def test_the_driver_and_a_participant_import_nothing_that_a_reader_may_skip():
    code = "import sys, orchestrator.run.starting, actors.participant.mesh_actor; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True).split()
    assert "orchestrator.run" in modules
    assert set(modules) & {*EXTENSIONS, "orchestrator.cli", "orchestrator.testing"} == set()
