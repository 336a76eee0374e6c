"""Lists the checkpoints in a store, and what is wrong with the unusable ones."""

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
    found: dict[str, object]
    try:
        rights = probe_rights(store, "rights")
    except StoreError as error:
        found = {"saves": False, "reason": str(error)}
        text = f"This machine cannot save checkpoints there: {error}"
    else:
        found = {"saves": True, **vars(rights)}
        text = f"This machine can save sealed checkpoints there. {rights.risk or 'It cannot overwrite or delete them.'}"
    console.print(json.dumps(found) if as_json else text)
    return 0 if found["saves"] else 1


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
    found = [_with_proof(store, doubt_about, entry, verify) for entry in catalog(store, deep=verify)]
    if as_json:
        sys.stdout.write(json.dumps([_as_json(one) for one in found], indent=1) + "\n")
    else:
        _print(found, url, verify, console)
        newest = next((one.manifest for one in found if one.manifest is not None), None)
        if newest is not None and is_kept(store) and (elsewhere := missing_bytes(store, newest)):
            stages = ", ".join(map(str, elsewhere))
            console.print(f"Other members keep the data of stage {stages} of the newest one. It is not checked here.")
    return 0 if any(one.state is CheckpointState.GOOD for one in found) else 1


def _with_proof(store: Store, doubt_about: Doubt, found: CatalogEntry, verify: bool) -> CatalogEntry:
    """Return a sealed checkpoint as damaged if its run does not name it: all its hashes may fit a forged manifest."""
    if found.state is not CheckpointState.GOOD or found.manifest is None or found.manifest.seal is None:
        return found
    proofs = [(found.id.folder, PROOF), (run_folder(found.manifest.run), "")] if verify else []
    problems = [f"{path} does not match its hash." for place in proofs for path in changed_files(store, *place)]
    if (doubt := doubt_about(found.manifest)) is not None:
        problems.append(str(doubt))
    return replace(found, state=CheckpointState.DAMAGED, problems=tuple(problems)) if problems else found


def _print(found: list[CatalogEntry], url: str, verify: bool, console: Console) -> None:
    if not found:
        hint = f" {UPLOAD_HINT}" if uploaded_path(url) else ""
        console.print(f"No checkpoint found at {url}.{hint}")
        return
    table = Table(box=None, pad_edge=False)
    for name in ("commit", "state", "loss", "written, UTC", "stages", "size", "folder", "run"):
        table.add_column(name, justify="right" if name in ("commit", "loss", "size") else "left", no_wrap=name != "run")
    for one in found:
        state = Text(one.state.value, COLOURS[one.state])
        table.add_row(str(one.id.commit), state, *_columns(one))
    console.print(table)
    for one in found:
        for problem in [UNFINISHED.format(one.id.folder)] if one.state is CheckpointState.UNFINISHED else one.problems:
            console.print(problem)
    good = next((one for one in found if one.state is CheckpointState.GOOD), None)
    if good is None:
        console.print("None of them is usable.")
    else:
        check = "all checksums match" if verify else "all files exist (use --verify to check their content)"
        console.print(f"Newest usable checkpoint: {good.id.folder}, {check}.")
        if good.manifest is not None and (seal := good.manifest.seal) is not None:
            with contextlib.suppress(CheckpointError):  # its keys may have been dealt to other trustees since
                seal = _PRESENT_TERMS.require(SEALED_STORE)(Store.open(url), good.manifest)
            console.print(f"It is sealed, and opens only with {seal.needed}.")


def _columns(one: CatalogEntry) -> tuple[str, ...]:
    if one.manifest is None:
        return "", "", "", "", one.id.folder, ""
    when = datetime.fromtimestamp(one.manifest.created, UTC).strftime("%Y-%m-%d %H:%M")
    parts = sorted({len(stage.parts) for stage in one.manifest.stages})
    span = str(parts[0]) if len(parts) == 1 else f"{parts[0]}-{parts[-1]}"
    stages = f"{len(one.manifest.stages)} x {span}"
    loss = "" if one.manifest.loss is None else f"{one.manifest.loss:.4f}"
    return loss, when, stages, filesize.decimal(one.manifest.tensor_bytes), one.id.folder, one.manifest.run


def _as_json(one: CatalogEntry) -> dict[str, object]:
    manifest = one.manifest
    described: dict[str, object] = {
        "checkpoint": one.id.folder,
        "timeline": one.id.timeline,
        "history": one.id.timeline,
        "commit": one.id.commit,
        "state": one.state.value,
        "problems": list(one.problems),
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
    """Programs may know the names of either checkpoint format."""
    pairs = (("zero", "zero_stage"), ("devices", "local_data_parallel"))
    return layout | {name: layout[has] for pair in pairs for has in pair if has in layout for name in pair}
