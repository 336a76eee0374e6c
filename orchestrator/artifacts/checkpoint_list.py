"""Carries out `tessera checkpoints`: lists the checkpoints in a store, and what is wrong with the unusable ones.

A *sealed* checkpoint is encrypted, and opens only with enough of its *trustees*. Others can write to its store, so it
is also checked against the proof that its run has really written it.
"""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime

from rich import filesize
from rich.console import Console
from rich.table import Table
from rich.text import Text

from checkpoint.catalog import CatalogEntry, CheckpointState, catalog
from checkpoint.format.errors import CheckpointError, StoreError
from checkpoint.format.manifest import Manifest
from checkpoint.format.seal import SealTerms
from checkpoint.kept import is_kept, missing_bytes
from checkpoint.mailbox import PROOF, changed_files, run_folder
from checkpoint.storage.rights import probe_rights
from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.kept_stores import store_named
from orchestrator.artifacts.seals.doubts import SEALED_STORE, Doubt, Doubts
from orchestrator.config.job_files import UPLOAD_HINT, uploaded_path
from sharding.extensions import Hook

COLOURS = {
    CheckpointState.GOOD: "green",
    CheckpointState.DAMAGED: "red",
    CheckpointState.DIVERGED: "red",
    CheckpointState.UNFINISHED: "yellow",
    CheckpointState.UNSUPPORTED: "red",
}
UNFINISHED = "{} has no manifest. It is still being written, or its run ended before it was complete."
_PRESENT_TERMS: Hook[Callable[[Store, Manifest], SealTerms]] = Hook("checkpoint", "stored_keys", "present_terms")


def show_rights(url: str, *, as_json: bool, console: Console) -> int:
    """Print what this machine may do in a store; return 0 if it can save sealed checkpoints, else 1."""
    store = Store.open(url)
    result: dict[str, object]
    try:
        rights = probe_rights(store, "rights")
    except StoreError as error:
        result = {"saves": False, "reason": str(error)}
        text = f"This machine cannot save checkpoints there: {error}"
    else:
        result = {"saves": True, **vars(rights)}
        text = f"This machine can save sealed checkpoints there. {rights.risk or 'It cannot overwrite or delete them.'}"
    console.print(json.dumps(result) if as_json else text)
    return 0 if result["saves"] else 1


def show_checkpoints(url: str, *, verify: bool, as_json: bool, console: Console) -> int:
    """Print all checkpoints at `url`, newest first; return 0 if one of them is usable, else 1.

    Args:
        url: folder or URL of the store.
        verify: read every byte; otherwise only check that all files exist.
        as_json: print JSON instead of a table.
        console: for the table.

    Raises StoreError (a ValueError) if the store cannot be read.
    """
    url = store_named(url)
    store = Store.open(url)
    doubt_about = Doubts(store, lambda: "")
    entries = [_with_proof(store, doubt_about, entry, verify) for entry in catalog(store, deep=verify)]
    if as_json:
        sys.stdout.write(json.dumps([_as_json(checkpoint) for checkpoint in entries], indent=1) + "\n")
    else:
        _print(entries, url, verify, console)
        newest = next((checkpoint.manifest for checkpoint in entries if checkpoint.manifest is not None), None)
        # In a *kept* store, the checkpoints are spread over the members' disks, so this machine may lack some stages.
        if newest is not None and is_kept(store) and (elsewhere := missing_bytes(store, newest)):
            stages = ", ".join(map(str, elsewhere))
            console.print(f"Other members keep the data of stage {stages} of the newest one. It is not checked here.")
    return 0 if any(checkpoint.state is CheckpointState.GOOD for checkpoint in entries) else 1


def _with_proof(store: Store, doubt_about: Doubt, entry: CatalogEntry, verify: bool) -> CatalogEntry:
    """Mark a sealed checkpoint as damaged if its run does not vouch for it: a forged manifest has valid hashes too."""
    if entry.state is not CheckpointState.GOOD or entry.manifest is None or entry.manifest.seal is None:
        return entry
    proofs = [(entry.id.folder, PROOF), (run_folder(entry.manifest.run), "")] if verify else []
    problems = [f"{path} does not match its hash." for place in proofs for path in changed_files(store, *place)]
    if (doubt := doubt_about(entry.manifest)) is not None:
        problems.append(str(doubt))
    return replace(entry, state=CheckpointState.DAMAGED, problems=tuple(problems)) if problems else entry


def _print(entries: list[CatalogEntry], url: str, verify: bool, console: Console) -> None:
    if not entries:
        hint = f" {UPLOAD_HINT}" if uploaded_path(url) else ""
        console.print(f"No checkpoint found at {url}.{hint}")
        return
    table = Table(box=None, pad_edge=False)
    for name in ("commit", "state", "loss", "written, UTC", "stages", "size", "folder", "run"):
        table.add_column(name, justify="right" if name in ("commit", "loss", "size") else "left", no_wrap=name != "run")
    for entry in entries:
        state = Text(entry.state.value, COLOURS[entry.state])
        table.add_row(str(entry.id.commit), state, *_columns(entry))
    console.print(table)
    for entry in entries:
        problems = [UNFINISHED.format(entry.id.folder)] if entry.state is CheckpointState.UNFINISHED else entry.problems
        for problem in problems:
            console.print(problem)
    good = next((entry for entry in entries if entry.state is CheckpointState.GOOD), None)
    if good is None:
        console.print("None of them is usable.")
    else:
        check = "all checksums match" if verify else "all files exist (use --verify to check their content)"
        console.print(f"Newest usable checkpoint: {good.id.folder}, {check}.")
        if good.manifest is not None and (seal := good.manifest.seal) is not None:
            with contextlib.suppress(CheckpointError):  # its keys may have been dealt to other trustees since
                seal = _PRESENT_TERMS.require(SEALED_STORE)(Store.open(url), good.manifest)
            console.print(f"It is sealed, and opens only with {seal.needed}.")


def _columns(entry: CatalogEntry) -> tuple[str, ...]:
    if entry.manifest is None:
        return "", "", "", "", entry.id.folder, ""
    when = datetime.fromtimestamp(entry.manifest.created, UTC).strftime("%Y-%m-%d %H:%M")
    parts = sorted({len(stage.parts) for stage in entry.manifest.stages})
    span = str(parts[0]) if len(parts) == 1 else f"{parts[0]}-{parts[-1]}"
    stages = f"{len(entry.manifest.stages)} x {span}"
    loss = "" if entry.manifest.loss is None else f"{entry.manifest.loss:.4f}"
    return loss, when, stages, filesize.decimal(entry.manifest.tensor_bytes), entry.id.folder, entry.manifest.run


def _as_json(entry: CatalogEntry) -> dict[str, object]:
    manifest = entry.manifest
    described: dict[str, object] = {
        "checkpoint": entry.id.folder,
        "timeline": entry.id.timeline,
        "history": entry.id.timeline,
        "commit": entry.id.commit,
        "state": entry.state.value,
        "problems": list(entry.problems),
    }
    if manifest is None:
        return described
    return described | {
        "run": manifest.run,
        "created": manifest.created,
        "stages": len(manifest.stages),
        "loss": manifest.loss,
        "tensor_bytes": manifest.tensor_bytes,
        "layout": _with_both_names(manifest.layout),
        **({"trustees": list(manifest.seal.trustees), "threshold": manifest.seal.threshold} if manifest.seal else {}),
    }


def _with_both_names(layout: dict[str, object]) -> dict[str, object]:
    """Return the layout with each value under its old and its new name, since programs may know either format."""
    pairs = (("zero", "zero_stage"), ("devices", "local_data_parallel"))
    return layout | {name: layout[present] for pair in pairs for present in pair if present in layout for name in pair}
