"""Lists the example run configs that come with Tessera, and copies them into a folder for `tessera init`."""

from __future__ import annotations

import os
import shlex
from pathlib import Path

from orchestrator.environment.installation.import_path import ROOT

RUN_CONFIGS = ROOT / "cluster_configs" / "runs"
"""The folder of the configs. It lies next to the packages, in an installation as in the sources."""
FACTS = RUN_CONFIGS / "facts.jsonl"
"""The conversations of finetune.yaml."""
ORDINARY = RUN_CONFIGS / "ordinary.jsonl"
"""Everyday conversations in eleven languages, written for Tessera by a language model."""
OPEN_PARTICIPANTS = RUN_CONFIGS / "open_8b.participants.yml"
"""The machines of open_8b.yaml."""
MIXED_CROWD = RUN_CONFIGS / "open_3b.participants.yml"
"""The machines of open_3b.yaml."""
LABS = RUN_CONFIGS / "labs.participants.yml"
"""The sites of labs.yaml."""
CENTRES = RUN_CONFIGS / "centres.participants.yml"
"""The sites of centres.yaml."""
EXPERTS = RUN_CONFIGS / "experts_30b.json"
"""The architecture of experts_30b.yaml."""
EXPERTS_CLUSTER = RUN_CONFIGS / "experts_30b.participants.yml"
"""The nodes of experts_30b.yaml."""
BATCH_SCRIPT = RUN_CONFIGS.parent / "slurm.sbatch"
"""The script with which Slurm runs Tessera."""
USES = {
    "tiny_english.yaml": ("The tiny model of `tessera quickstart`, which writes English words", "simulate --config {}"),
    "quickstart.yaml": ("Eight simulated homes, in about two minutes", "simulate --config {}"),
    "club.yaml": ("Fine-tune a model with friends, none of whom holds it", "host --config {} --expect 3"),
    "new_model_club.yaml": ("Train a new model with friends", "host --config {} --expect 4 data.source=my-texts/"),
    "finetune.yaml": ("Teach a pretrained model the facts in facts.jsonl", "simulate --config {}"),
    "laptop.yaml": ("Your own texts, on a laptop", "simulate --config {} data.source=my-texts/"),
    "home.yaml": ("A run that others join, with `tessera ticket`", "simulate --config {} data.source=my-texts/"),
    "workstation.yaml": ("Two GPUs of 24 GB", "simulate --config {} data.source=my-texts/ data.tokenizer=bpe"),
    "node.yaml": ("Eight GPUs of 80 GB", "simulate --config {} data.source=my-texts/ data.tokenizer=tokenizer.json"),
    "cluster.yaml": ("A Ray cluster that you have started", "train --config {}"),
    "experts_30b.yaml": (
        "A mixture of experts of 30 billion parameters",
        "plan --config {} --participants {participants}",
    ),
    "long_8b.yaml": ("Sequences of 131,072 tokens", "plan --config {} --participants {participants}"),
    "mixed_homes.yaml": ("Eight homes and a billion parameters: plan, then `tessera invite`", "plan --config {}"),
    "labs.yaml": ("Four labs and 8 billion parameters", "plan --config {} --participants {participants}"),
    "centres.yaml": (
        "The same for computing centres, with 32 billion",
        "plan --config {} --participants {participants}",
    ),
    "open_3b.yaml": (
        "A small lab, strangers and 3 billion parameters",
        "plan --config {} --participants {participants}",
    ),
    "open_8b.yaml": ("The same with 8 billion, for larger GPUs", "plan --config {} --participants {participants}"),
    "open_small.yaml": ("The same design on one machine", "simulate --config {}"),
}
"""Run config -> what it is for, and the next command."""


def next_commands(folder: Path) -> list[tuple[str, str]]:
    """Return for each run config in a folder what it is for, and the command line with which to go on."""
    commands = []
    for name, (use, command) in USES.items():
        config = folder / name
        participants = shlex.quote(str(config.with_suffix(".participants.yml")))
        commands.append((use, "tessera " + command.format(shlex.quote(str(config)), participants=participants)))
    return commands


def write_run_configs(folder: Path) -> list[Path]:
    """Copy the run configs, their data and the batch script into a folder, which may be new. Return the copies.

    Raises ValueError, and writes nothing, if the folder has another file of such a name, or cannot be written.
    """
    sources = [*sorted(RUN_CONFIGS.glob("*.yaml")), FACTS, MIXED_CROWD, OPEN_PARTICIPANTS, LABS, BATCH_SCRIPT]
    sources += [CENTRES, EXPERTS, EXPERTS_CLUSTER]
    sources = [source for source in sources if source.exists()]  # a lab's wheel lacks the files that it has edited
    try:
        copies = {folder / source.name: _content(source, folder) for source in sources}
        if taken := [str(copy) for copy, content in copies.items() if copy.exists() and copy.read_bytes() != content]:
            raise ValueError(f"Nothing was written, because {', '.join(taken)} exists. Choose another folder.")
        folder.mkdir(parents=True, exist_ok=True)
        for copy, content in copies.items():
            if not copy.exists():
                copy.write_bytes(content)
    except OSError as error:
        raise ValueError(f"Cannot write run configs to {folder}: {error.strerror}.") from None
    return list(copies)


def _content(source: Path, folder: Path) -> bytes:
    """Return what a file's copy contains. The batch script names its folder, as seen from the working directory."""
    content = source.read_bytes()
    if source != BATCH_SCRIPT or "\n" in str(folder):  # a line break would end the script's comments
        return content
    if folder.is_relative_to(Path.cwd()):
        folder = folder.relative_to(Path.cwd())
    return content.replace(b"my-runs/", os.fsencode(shlex.quote(str(folder))) + b"/")
