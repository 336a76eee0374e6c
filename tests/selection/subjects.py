"""Which files of the project a file of tests covers."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum
from fnmatch import fnmatch
from functools import cache
from pathlib import Path, PurePosixPath

from tests.shape.modules import Module

_CLUBS = ("orchestrator/club/", "actors/club/", "actors/steps/club/")
_OPEN_RUNS = ("orchestrator/open_run/", "actors/open_run/", "actors/steps/open_run/", "actors/steps/large_mesh/")
_INFERENCE = ("orchestrator/inference/", "actors/inference/", "sharding/generation/")
_SEALING = ("orchestrator/trustees/", "actors/sealing/", "checkpoint/sealing/")
_NODES = ("orchestrator/run/", "actors/keeping/", "actors/steps/recovery/", "actors/participant/")
_SPLITS = ("sharding/engine/", "sharding/parallel/", "actors/shards/")

SUBJECTS: dict[str, tuple[str, ...]] = {
    "api/*": ("tessera/", "orchestrator/testing/"),
    "docs/*": ("docs/", "README.md", "examples/", "cluster_configs/runs/", "orchestrator/cli/"),
    "releases/*": ("*/migrations/", "checkpoint/", "orchestrator/artifacts/", "actors/steps/consensus/"),
    "worlds/*": ("actors/steps/", "orchestrator/testing/"),
    "sharding/gpu/*": _SPLITS,
    "*club*": _CLUBS,
    "*labs*": _CLUBS,
    "*switch*": _CLUBS,
    "system/test_member*": _CLUBS,
    "system/test_new_cut.py": _CLUBS,
    "*open_run*": _OPEN_RUNS,
    "system/test_last_phase.py": _OPEN_RUNS,
    "system/test_public_page.py": _OPEN_RUNS,
    "*serving*": _INFERENCE,
    "system/test_evaluation.py": _INFERENCE,
    "system/test_other_programs.py": _INFERENCE,
    "*sealed*": _SEALING,
    "system/test_invited.py": _SEALING,
    "system/commands/*": ("orchestrator/cli/", "orchestrator/*/commands/"),
    "system/test_api.py": ("tessera/",),
    "system/test_base_model.py": ("sharding/pretrained/",),
    "system/test_block_job.py": ("sharding/model/",),
    "system/test_calibration.py": ("sharding/codecs/", "sharding/compression/"),
    "system/test_columns.py": _SPLITS,
    "system/test_context_parallel.py": _SPLITS,
    "system/test_core_alone.py": ("sharding/extensions.py", "*_hooks.py"),
    "system/test_demos.py": ("orchestrator/cli/demos/", "orchestrator/open_run/demo/"),
    "system/test_direct_links.py": ("actors/steps/direct/", "actors/shards/direct/"),
    "system/test_ends.py": ("orchestrator/run/",),
    "system/test_faults.py": ("actors/steps/", "actors/faults/"),
    "system/test_fewer_stages.py": _NODES,
    "system/test_five_lines.py": ("orchestrator/config/",),
    "system/test_installed.py": ("pyproject.toml", "examples/", "orchestrator/environment/installation/"),
    "system/test_last_release.py": ("actors/transport/connections/",),
    "system/test_layouts.py": ("checkpoint/", "actors/shards/storage/"),
    "system/test_local_s*": _SPLITS,
    "system/test_lost_stages.py": _NODES,
    "system/test_mesh.py": ("actors/membership/", "actors/messaging/", "actors/transport/"),
    "system/test_new_architecture.py": ("sharding/generic/",),
    "system/test_*nodes*": _NODES,
    "system/test_port.py": ("orchestrator/artifacts/torch_import/",),
    "system/test_pretrained*": ("sharding/pretrained/",),
    "system/test_ray_library.py": ("tessera/", "orchestrator/telemetry/"),
    "system/test_returns.py": _NODES,
    "system/test_signals.py": ("orchestrator/run/",),
    "system/test_sites.py": ("actors/transport/",),
    "system/test_slurm*": ("*/slurm/",),
    "system/test_snapshot_copies.py": _NODES,
    "system/test_tokenize.py": ("orchestrator/data/",),
    "system/test_with_ray.py": ("scripts/with-ray",),
}
"""What tests cover without importing it, as those that run commands do: patterns below `tests/`, and of the sources."""


class Closeness(IntEnum):
    """How directly a file of tests covers a change. The closest tests run first."""

    OWN = 0
    """It is the changed file, or is named after it."""
    IMPORTED = 1
    """It or one of its helpers imports the changed file."""
    FOLDER = 2
    """It mirrors the changed file's folder."""
    AREA = 3
    """It mirrors a folder above that, or has the changed file among its `SUBJECTS`."""


@dataclass(frozen=True)
class Covered:
    """The paths that one file of tests covers, relative to the project."""

    own: frozenset[str]
    imported: frozenset[str]
    folder: str
    """The folder of the sources that it mirrors, with a slash; empty if there is none."""
    patterns: tuple[str, ...]
    """Each matches the beginning of a path."""

    def closeness(self, changed: Iterable[str]) -> Closeness | None:
        """Return how directly the tests cover the nearest of these paths; None if they cover none."""
        paths = set(changed)
        if paths & self.own:
            return Closeness.OWN
        if paths & self.imported:
            return Closeness.IMPORTED
        if any(f"{path.rpartition('/')[0]}/" == self.folder for path in paths):
            return Closeness.FOLDER
        if any(fnmatch(path, f"{pattern}*") for pattern in self.patterns for path in paths):
            return Closeness.AREA
        return None


def covered_by(root: Path, file: str) -> Covered:
    """Return what a file such as `tests/actors/keeping/test_keeper.py` covers."""
    inside = PurePosixPath(file).relative_to("tests")
    namesake = inside.with_name(inside.name.removeprefix("test_"))
    patterns = [subject for tests, subjects in SUBJECTS.items() if fnmatch(str(inside), tests) for subject in subjects]
    # Tests may have a folder that the sources lack, such as `worlds`. They then mirror the one above it.
    mirrored = next((f"{folder}/" for folder in inside.parents[:-1] if (root / folder).is_dir()), "")
    if mirrored:
        patterns.append(mirrored)
    conftests = {f"{folder}/conftest.py" for folder in PurePosixPath(file).parents[:-2]}
    imported = frozenset(_reached(root, file) | conftests)
    return Covered(frozenset({file, str(namesake)}), imported, mirrored, tuple(patterns))


def _reached(root: Path, file: str) -> set[str]:
    """Follow imports through the helpers of tests. The product's own would lead from any module to nearly all."""
    reached = {file}
    waiting = [file]
    while waiting:
        found = _imported_files(root, waiting.pop()) - reached
        reached |= found
        waiting += [path for path in found if path.startswith(("tests/", "benchmarks/testbed/"))]
    return reached


@cache
def _imported_files(root: Path, file: str) -> frozenset[str]:
    stems = {name.replace(".", "/") for name in Module(file, root / file).imports()}
    return frozenset(path for stem in stems for path in (f"{stem}.py", f"{stem}/__init__.py") if (root / path).exists())
