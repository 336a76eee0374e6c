"""A short config of an open run, or of local steps, gets what the shipped ones have."""

import pytest

from orchestrator.config.loading import as_yaml, from_yaml, load
from orchestrator.config.rounds import undisturbed_rounds
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.tickets.invitations import write_invitation
from tests.releases.rosters import store_as_released

OPEN = ["layout.reserved_stages=[-1]", "averaging.interval=8"]


def safety(config):
    return config.layout.holders, config.train.on_stage_lost, config.averaging.flowing, config.consensus.check_share


def test_an_open_run_from_a_short_config_is_as_safe_as_the_shipped_one():
    config = load(None, OPEN)
    assert safety(config) == safety(load(str(RUN_CONFIGS / "open_3b.yaml"))) == (2, "rollback", True, 0.02)
    assert from_yaml(as_yaml(config)) == config


def test_named_settings_stay_and_a_closed_run_gets_none_of_these():
    named = ["layout.holders=0", "train.on_stage_lost=wait", "averaging.flowing=false"]
    assert safety(load(None, [*OPEN, *named])) == safety(load(None, OPEN[1:])) == (0, "wait", False, 0.02)


@pytest.mark.parametrize("setting", ["consensus.liars=1", "layout.reserved_stages=[0]"])
def test_rounds_flow_only_where_they_can(setting):
    assert not load(None, [*OPEN, setting]).averaging.flowing


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("averaging.interval=32", (0.99, 0.8)),
        ("averaging.interval=32 optimizer.beta2=0.9", (0.9, 0.8)),
        ("averaging.interval=32 optimizer.name=sgd", (0.95, 0.6)),
        ("averaging.interval=1", (0.95, 0.6)),
    ],
)
def test_local_steps_get_the_values_with_which_they_learn_best(settings, expected):
    config = load(None, settings.split())
    assert (config.optimizer.beta2, config.averaging.outer_lr) == expected


def test_checkpoints_and_validations_shorten_no_round_unless_the_user_asks():
    config = load(None, ["averaging.interval=12", "train.steps=1000", "averaging.growth=0"])
    assert {len(steps) for steps in list(undisturbed_rounds(config))[:-1]} == {12}
    assert load(None, ["averaging.interval=12", "checkpoint.interval=50"]).checkpoint.interval == 50


def test_sites_with_an_earlier_releases_invitation_keep_its_defaults(tmp_path):
    settings = [
        *OPEN,
        "run_id=run",
        "model.preset=10m",
        "model.vocab_size=256",
        "mesh.profile=wan",
        "layout.replicas=1",
    ]
    write_invitation(load(None, settings), tmp_path, [f"127.0.0.1:{7000 + number}" for number in range(10)])
    site = [*settings, f"mesh.invitation_dir={tmp_path}", "checkpoint.url=kept"]
    assert (load(None, site).codec.name, *safety(load(None, site))) == ("quantized", 2, "rollback", True, 0.02)

    store_as_released(tmp_path)
    former = load(None, site)
    assert (former.codec.name, *safety(former), former.optimizer.beta2) == ("transform", 0, "wait", False, 0.0, 0.95)
