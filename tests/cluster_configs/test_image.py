"""The Dockerfile."""

from __future__ import annotations

import subprocess

from tests.cluster_configs.files import CONFIGS, DOCKERFILE, PROJECT


def test_hadolint_finds_nothing_in_the_dockerfile() -> None:
    found = subprocess.run(["hadolint", CONFIGS / "Dockerfile"], capture_output=True, text=True)
    assert not found.returncode, found.stdout + found.stderr
    assert not found.stdout


def test_the_image_is_not_run_by_root() -> None:
    assert [line.split()[1] for line in DOCKERFILE.splitlines() if line.startswith("USER")][-1] == "1000"


def test_the_build_sees_every_package_and_no_secret() -> None:
    ignored, *wanted = [
        line for line in (CONFIGS / "Dockerfile.dockerignore").read_text().splitlines() if not line.startswith("#")
    ]
    assert ignored == "*"
    wanted = [line.removeprefix("!") for line in wanted if line.startswith("!")]
    assert all((PROJECT / path).exists() for path in wanted)
    packages = {path.parent.name + "/" for path in PROJECT.glob("*/__init__.py")} - {"tests/", "benchmarks/"}
    assert packages <= set(wanted)
