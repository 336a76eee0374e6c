"""A stored run keeps its type, its codec, its layout and its intervals, also where a new one would choose others."""

import dataclasses
from pathlib import Path

import pytest
import yaml

from actors.interface.spec import step_setup
from actors.steps.shared.save_costs import follows_cost
from checkpoint.format.manifest import parse_manifest
from orchestrator.artifacts.saved.saved_settings import saved_values
from orchestrator.club.host_config import host_config
from orchestrator.config.inherited import plain_settings
from orchestrator.config.loading import as_yaml
from orchestrator.config.paths import with_absolute_paths
from orchestrator.run.checkpoints.store_choice import with_store
from orchestrator.run.participants.specs import initial_specs
from orchestrator.run.preparation.continued_config import load_for
from orchestrator.run.preparation.resolve import resolve_config
from orchestrator.run.preparation.unset_choices import with_choices
from tests.orchestrator.club.homes import Homes
from tests.orchestrator.run.test_unset_choices import cluster, shape, types
from tests.releases.clubs import HOST, LEVEL_15, TWO_VERSIONS, WITH_LOG, unpack_club
from tests.releases.conftest import only

INTERVALS = ("train.local_snapshot_interval", "checkpoint.interval")
KEPT = ("local.dtype", "codec.name", "codec.dtype", "layout.stages", "layout.replicas", *INTERVALS)
RESUMED = ["checkpoint.resume=checkpoints", "data.source=corpus.txt"]
REPEATED = ["checkpoint.url=checkpoints"]


def started(path, settings, nodes):
    config = with_store(resolve_config(with_absolute_paths(load_for("train", path, settings))), print)
    return with_choices(config, lambda: nodes, print)


def by_cost(config):
    setup = step_setup(initial_specs(config)[0])
    return [key for key in INTERVALS if follows_cost(setup, key)]


def manifest_path():
    (path,) = Path("checkpoints").rglob("manifest.json")
    return path


def assert_is_as_stored(config):
    stored = saved_values(parse_manifest(manifest_path().read_bytes()))
    assert config.checkpoint.resume
    kept = {key: stored[key] for key in KEPT if key in stored}  # the first release had no codecs
    assert {key: plain_settings(config)[key] for key in kept} == kept
    assert types(config) == ("model", "model", False) and not by_cost(config)


def test_a_checkpoint_of_any_release_resumes_on_gpus_as_it_was(release):
    assert_is_as_stored(config := started(None, RESUMED, cluster(8, 8)))
    assert not config.mesh.direct_links, "its tensors stay encrypted"


def without_layout_and_intervals():
    """Make the release's config five lines, and return its name."""
    named = yaml.safe_load(Path("run.yaml").read_text())
    named["train"].pop("local_snapshot_interval", None)
    Path("plain.yaml").write_text(yaml.safe_dump({key: named[key] for key in named.keys() - {"layout", "checkpoint"}}))
    return "plain.yaml"


@only("61abd324d")
def test_the_repeated_command_of_the_last_release_continues_on_gpus_as_it_was(release):
    assert_is_as_stored(started("run.yaml", REPEATED, cluster(8, 8)))
    config = started(without_layout_and_intervals(), REPEATED, cluster(8, 8))
    assert config.checkpoint.resume and types(config) == ("model", "model", False)
    assert shape(config) == (2, 2, 1) and not by_cost(config)


@only("61abd324d")
@pytest.mark.parametrize("repeats", [False, True])
@pytest.mark.parametrize(
    ("first", "then", "settings", "expected"),
    [
        (cluster(2, 2), cluster(1, 1, 1), [], ("auto", "bf16", "auto")),
        (cluster(0), cluster(1, 1, 1), [], ("model", "model", False)),
        (cluster(2, 2), cluster(1, 1, 1), ["local.dtype=fp32"], ("fp32", "model", "auto")),
    ],
)
def test_a_run_that_has_chosen_keeps_its_types_and_fits_its_layout_to_another_cluster(
    release, repeats, first, then, settings, expected
):
    path = without_layout_and_intervals()
    begun = started(path, [], first)
    manifest = parse_manifest(manifest_path().read_bytes())
    manifest_path().write_bytes(dataclasses.replace(manifest, config=as_yaml(begun, for_sharing=True)).to_bytes())
    config = started(path if repeats else None, [*(REPEATED if repeats else RESUMED), *settings], then)
    assert config.checkpoint.resume and types(config) == expected
    assert shape(config) == (1, 3, 1) and by_cost(config) == list(INTERVALS)


@only("61abd324d")
def test_a_repeated_command_that_names_no_share_gets_copies_of_its_snapshots(release):
    def has_copies(*arguments):
        spec = initial_specs(started(*arguments, cluster(1, 1, 1, 1)))[0]
        assert spec.checkpoint.resume
        return dataclasses.replace(spec, is_supervised=True).copies_snapshots

    manifest = parse_manifest(manifest_path().read_bytes())
    limited = manifest.config.replace("max_model_share: 1.0", "max_model_share: 0.6")
    manifest_path().write_bytes(dataclasses.replace(manifest, config=limited).to_bytes())
    path = without_layout_and_intervals()
    assert has_copies(path, [*REPEATED, "layout.stages=2"])
    assert not has_copies(path, [*REPEATED, "layout.stages=2", "layout.max_model_share=0.6"])
    assert not has_copies(None, RESUMED), "the checkpoint does not say who has chosen its share"
    assert has_copies(None, [*RESUMED, "layout.max_model_share=1"])


def test_a_site_of_any_releases_invitation_chooses_nothing(release):
    config = load_for("train", "run.yaml", ["mesh.invitation_dir=invitation"])
    config = with_choices(config, lambda: cluster(8), print)
    assert types(config) == ("model", "model", False) and not config.checkpoint.unset


@pytest.mark.parametrize("moment", [TWO_VERSIONS, WITH_LOG, LEVEL_15])
def test_a_stored_club_chooses_nothing(moment, tmp_path, monkeypatch):
    Homes(unpack_club(moment, tmp_path), monkeypatch).at(HOST)
    config, _ = host_config("club.yaml", [], HOST)
    assert with_choices(config, lambda: cluster(8), print) == config and not config.checkpoint.unset
