"""Packs the Tessera that runs here as a wheel, without a build tool, so that others can install this release."""

from __future__ import annotations

import base64
import hashlib
import io
import re
import subprocess
import sys
import tomllib
import zipfile
from collections.abc import Mapping
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Any

from orchestrator.environment.installation.import_path import PACKAGES, ROOT
from orchestrator.environment.installation.run_configs import (
    BATCH_SCRIPT,
    CENTRES,
    FACTS,
    LABS,
    MIXED_CROWD,
    OPEN_PARTICIPANTS,
    ORDINARY,
    RUN_CONFIGS,
    USES,
)
from orchestrator.environment.installation.versions import VERSION
from orchestrator.environment.output.shareable import shareable

DISTRIBUTION = "tessera-train"
WHEEL_NAME = f"tessera_train-{VERSION}-py3-none-any.whl"
PATTERNS = ("*.py", "py.typed", "*.py.txt", "static/*", "templates/*", "migrations/*.yaml")
"""The files of a package that belong to it. Nothing else that lies in its folders is packed."""
_RELEASE_FILE = "orchestrator/open_run/public_page/release_digest.py"
_INFO = f"tessera_train-{VERSION}.dist-info"
_WHEEL = "Wheel-Version: 1.0\nGenerator: tessera\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
_SCRIPTS = "[console_scripts]\ntessera = orchestrator.__main__:main\n"


@dataclass(frozen=True)
class Wheel:
    """A wheel in memory."""

    content: bytes
    source_digest: str
    """The hash of the files that it was made from. A clone of a release and its installation have the same."""

    @property
    def path(self) -> str:
        """A relative path that changes with the content, so that no cache gives an installer another one."""
        return f"install/{hashlib.sha256(self.content).hexdigest()[:12]}/{WHEEL_NAME}"


def own_wheel() -> Wheel:
    """Return the wheel. The same files give the same bytes. Raises OSError and ImportError."""
    project = _project()
    paths = {path for name in PACKAGES for pattern in PATTERNS for path in (ROOT / name).rglob(pattern)}
    paths.update(_run_configs(is_clone=project is not None))
    files = {path.relative_to(ROOT).as_posix(): path.read_bytes() for path in sorted(paths) if path.is_file()}
    if project is None:
        installed = metadata.distribution(DISTRIBUTION)
        description = installed.read_text("METADATA") or ""
        licence = installed.read_text("licenses/LICENSE") or ""
    else:  # what an editable installation has recorded may be older than the sources
        description = _metadata(project)
        licence = (ROOT / "LICENSE").read_text() if (ROOT / "LICENSE").is_file() else ""
    source_digest = _source_digest(files, description)
    texts = {"METADATA": description, "WHEEL": _WHEEL, "entry_points.txt": _SCRIPTS, "licenses/LICENSE": licence}
    files |= {f"{_INFO}/{name}": text.encode() for name, text in texts.items()}
    record = [f"{name},sha256={_digest(content)},{len(content)}" for name, content in files.items()]
    files[f"{_INFO}/RECORD"] = "\n".join([*record, f"{_INFO}/RECORD,,\n"]).encode()
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        for name, content in files.items():
            entry = zipfile.ZipInfo(name)
            entry.external_attr = 0o100644 << 16
            archive.writestr(entry, content, zipfile.ZIP_DEFLATED)
    return Wheel(packed.getvalue(), source_digest)


def _source_digest(files: Mapping[str, bytes], description: str) -> str:
    """Build tools word the metadata differently, so only the requirements with a URL count, which may be private."""
    lines = [f"{name} {_digest(content)}" for name, content in files.items() if name != _RELEASE_FILE]
    lines += re.findall(r"^Requires-Dist: .*://.*", description, re.MULTILINE)
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()


def _project() -> dict[str, Any] | None:
    """Return the table `project` of the sources; None for an installed wheel."""
    path = ROOT / "pyproject.toml"
    project: dict[str, Any] = tomllib.loads(path.read_text()).get("project", {}) if path.is_file() else {}
    return project if project.get("name") == DISTRIBUTION else None


def _metadata(project: dict[str, Any]) -> str:
    lines = ["Metadata-Version: 2.1", f"Name: {DISTRIBUTION}", f"Version: {VERSION}", f"License: {project['license']}"]
    lines += [f"Summary: {project['description']}", f"Requires-Python: {project['requires-python']}"]
    lines += [f"Requires-Dist: {requirement}" for requirement in project["dependencies"]]
    for extra, requirements in project["optional-dependencies"].items():
        lines.append(f"Provides-Extra: {extra}")
        for requirement in requirements:
            name, _, marker = requirement.partition(";")
            condition = f"({marker.strip()}) and " if marker else ""
            lines.append(f'Requires-Dist: {name}; {condition}extra == "{extra}"')
    return "\n".join(lines) + "\n"


def _run_configs(*, is_clone: bool) -> list[Path]:
    """Return the shipped configs and examples, without those that the lab has edited or that have credentials."""
    configs = [CENTRES, FACTS, LABS, MIXED_CROWD, ORDINARY, OPEN_PARTICIPANTS, BATCH_SCRIPT]
    configs += [RUN_CONFIGS / name for name in USES]
    if is_clone:
        command = ["git", "-C", str(RUN_CONFIGS.parent), "diff", "--name-only", "--relative", "HEAD", "--", "."]
        try:
            listed = subprocess.run(command, capture_output=True, text=True, check=True, timeout=30).stdout
            edited = [Path(line).name for line in listed.splitlines()]
        except OSError, subprocess.SubprocessError:
            edited = [path.name for path in configs]
        configs = [path for path in configs if path.name not in edited]
    return [path for path in configs if path.is_file() and not _has_credentials(path)]


def _has_credentials(path: Path) -> bool:
    """A lab may also have committed its edits, or have made them in the installed package."""
    urls = re.findall(r"\w+://[^\s'\"]+", path.read_text(errors="replace"))
    return any(shareable(url) != url for url in urls)


def _digest(content: bytes) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")


if __name__ == "__main__":
    sys.stdout.write(f"{own_wheel().source_digest}\n")
