"""The code blocks of README.md and the guides, which tests run.

A block without a language has command lines. It is not run if the line before it is `<!-- not run: REASON -->`. A block
of YAML that begins with `# NAME.yaml` is a file that the reader writes.
"""

from __future__ import annotations

import re
import shlex
import shutil
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
GUIDES = [ROOT / "README.md", *sorted((ROOT / "docs" / "howto").glob("*.md"))]
REFERENCE = sorted([*(ROOT / "docs").glob("*.md"), *(ROOT / "docs" / "internals").glob("*.md")])
"""Pages whose commands are examples: they use files that the reader does not have."""
_BLOCK = re.compile(
    r"^(?:<!-- not run: (?P<reason>[^\n]+) -->\n)?```(?P<language>\w*)\n(?P<text>.*?)^```$", re.M | re.S
)
_FILE = re.compile(r"# (\S+\.yaml)\n")


@dataclass(frozen=True)
class Block:
    """A code block of a page."""

    language: str
    text: str
    reason: str
    """Why its command lines are not run; empty if they are."""

    @property
    def commands(self) -> list[str]:
        """Its command lines, without comments."""
        if self.language:
            return []
        lines = self.text.replace("\\\n", "").splitlines()
        return [_without_comment(line) for line in lines if line.strip()]

    @property
    def file(self) -> str:
        """Name of the file that it shows; empty for other blocks."""
        found = _FILE.match(self.text) if self.language == "yaml" else None
        return found[1] if found else ""


def blocks(page: Path) -> list[Block]:
    """Return the code blocks of a page."""
    return [
        Block(found["language"], found["text"], found["reason"] or "") for found in _BLOCK.finditer(page.read_text())
    ]


def tessera_arguments(command: str) -> list[str] | None:
    """Return the arguments of a `tessera` command line, None for another program."""
    words = shlex.split(command)
    words = words[: words.index(">")] if ">" in words else words
    for program in (["tessera"], ["python", "-m", "orchestrator"]):
        if words[: len(program)] == program:
            return words[len(program) :]
    return None


def examples(page: Path) -> list[str]:
    """Return the `tessera` command lines of any page."""
    found = re.findall(r"^ *((?:tessera|python -m orchestrator) .*)$", page.read_text(), re.MULTILINE)
    return list(map(_without_comment, found))


def write_texts(folder: Path) -> None:
    """Create the folder of text files that a reader of the guides trains on."""
    folder.mkdir()
    for page in REFERENCE:
        shutil.copy(page, folder)


def _without_comment(line: str) -> str:
    return re.sub(r"\s+# .*", "", line).strip()
