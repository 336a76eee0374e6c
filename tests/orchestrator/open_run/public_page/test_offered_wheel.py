"""The public page publishes a lab's changes to Tessera only with the lab's consent."""

import io
import json
import subprocess
import zipfile
from dataclasses import replace
from unittest import mock

import pytest

from orchestrator.environment.installation.import_path import PACKAGES, ROOT
from orchestrator.open_run.admission.preflight import page_warnings
from orchestrator.open_run.public_page import offered_wheel as offer
from orchestrator.open_run.public_page import own_wheel
from orchestrator.open_run.public_page.publisher import PagePublisher

PAPER = "sharding/codecs/our_paper.py"


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


@pytest.fixture
def release(tmp_path, monkeypatch):
    """A small tree of sources, which is the release."""
    root = tmp_path / "sources"
    write(root / "sharding/codecs/dense.py", "public")
    write(root / "pyproject.toml", (ROOT / "pyproject.toml").read_text())
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(own_wheel, "ROOT", root)
    monkeypatch.setattr(own_wheel, "_run_configs", lambda is_clone: [])
    monkeypatch.setattr(offer, "RELEASE_DIGEST", own_wheel.own_wheel().source_digest)
    write(root / "orchestrator/open_run/public_page/release_digest.py", "the digest")
    return root


def is_asked(answer):
    console = mock.Mock(input=mock.Mock(return_value=answer))
    with mock.patch.object(offer, "can_ask", return_value=True):
        offer.ask_to_publish(console)
    return console.input.called


def test_an_unchanged_release_is_published_without_a_question(release):
    assert not is_asked("no") and offer.offered_wheel("") is not None
    assert offer.offered_wheel("none") is offer.offered_wheel("https://example.org/t.whl") is None


@pytest.mark.parametrize(
    "name", [PAPER, "sharding/codecs/dense.py", "orchestrator/open_run/public_page/templates/ours.html"]
)
def test_a_change_is_published_only_after_a_yes_to_that_very_change(release, name):
    write(release / name, "secret")
    assert offer.offered_wheel("") is None and offer.offered_wheel("own") is not None
    assert is_asked("") and offer.offered_wheel("") is None
    assert is_asked("y") and not is_asked("") and offer.offered_wheel("") is not None
    write(release / name, "the next secret")
    assert offer.offered_wheel("") is None


def test_a_requirement_with_a_url_is_a_change(release):
    text = (release / "pyproject.toml").read_text()
    write(release / "pyproject.toml", text.replace('"rich>=', '"ours @ git+https://token@example.org/ours", "rich>='))
    assert offer.offered_wheel("") is None


@pytest.mark.slow
@pytest.mark.parametrize("is_changed", [False, True])
def test_a_job_publishes_its_page_without_the_labs_private_code(run, release, is_changed):
    if is_changed:
        write(release / PAPER, "secret")
    config = replace(run.config, public=replace(run.config.public, page=str(run.page)))
    assert (offer.WITHHELD in page_warnings(config)) == is_changed
    PagePublisher(config, run.report, run.owner, lambda: (0, ""), print).close("stopped")
    assert bool(json.loads((run.page / "run.json").read_bytes())["joining"]["wheel"]) != is_changed
    assert len(list(run.page.rglob("*.whl"))) == (0 if is_changed else 1)


@pytest.mark.slow
def test_the_wheel_has_every_file_of_the_packages():
    tracked = subprocess.check_output(["git", "ls-files", *PACKAGES], cwd=ROOT, text=True).split()
    with zipfile.ZipFile(io.BytesIO(own_wheel.own_wheel().content)) as wheel:
        assert {name for name in tracked if not name.endswith(".md")} <= set(wheel.namelist())
