"""The run configs that come with Tessera."""

from __future__ import annotations

import shutil
from pathlib import Path

from orchestrator.installation.import_path import ROOT

RUN_CONFIGS = ROOT / "cluster_configs" / "runs"
"""An installation has them in the same place, next to the packages."""
FACTS = RUN_CONFIGS / "facts.jsonl"
"""The conversations of finetune.yaml."""


def write_run_configs(folder: Path) -> list[Path]:
    """Copy the run configs and their data into a folder, which is created if needed, and return the copies.

    Raises ValueError, and writes nothing, if the folder has one of them already or cannot be written.
    """
    sources = [*sorted(RUN_CONFIGS.glob("*.yaml")), FACTS]
    copies = [folder / source.name for source in sources]
    existing = [str(copy) for copy in copies if copy.exists()]
    if existing:
        raise ValueError(f"Nothing was written, because {', '.join(existing)} exists. Choose another folder.")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for source, copy in zip(sources, copies, strict=True):
            shutil.copyfile(source, copy)
    except OSError as error:
        raise ValueError(f"Cannot write run configs to {folder}: {error.strerror}.") from None
    return copies
