"""A ticket makes no machine run code that its owner has not installed and agreed to."""

from __future__ import annotations

import dataclasses
import io
import sys
from pathlib import Path

import pytest

from orchestrator.cli.main import main
from orchestrator.config.loading import config_hash
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.console import PlainConsole
from orchestrator.tickets.joining import system
from orchestrator.tickets.joining.ticket_config import joining_config, prepare
from orchestrator.tickets.ticket import Ticket
from sharding.parts import PartError, find_part, load_part
from tessera import consent
from tests.orchestrator.config.resolved import load_resolved
from tests.orchestrator.tickets.test_tickets import GIVEN, issue, network, state_home  # noqa: F401 (fixtures)


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An installed package with the block `moe`, which no test here may import."""
    site = tmp_path / "site"
    (site / "experts").mkdir(parents=True)
    (site / "experts" / "__init__.py").write_text("raise SystemExit('it was imported')\n")
    (site / "experts" / "blocks.py").write_text("class Moe: ...\n")
    (site / "experts-1.0.dist-info").mkdir()
    (site / "experts-1.0.dist-info" / "METADATA").write_text("Name: experts\nVersion: 1.0\n")
    (site / "experts-1.0.dist-info" / "entry_points.txt").write_text("[tessera.blocks]\nmoe = experts.blocks:Moe\n")
    monkeypatch.syspath_prepend(site)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(system, "check_before_joining", lambda *_: sys.exit("it goes on to join"))
    return site / "experts"


@pytest.fixture
def run(package: Path) -> RunConfig:
    block = ["model.block=moe", f"model.block_hash={find_part('block', 'moe').source_hash}", "model.block_sizes=[9999]"]
    return load_resolved(
        None, [*GIVEN, *block, "model.block_options={experts: 8, router: {noise: false}}", "layout.max_model_share=1"]
    )


@pytest.fixture
def ticket(run: RunConfig, tmp_path: Path) -> Ticket:
    return issue(run, tmp_path)


def test_a_joiner_has_the_block_of_the_run(run: RunConfig, ticket: Ticket) -> None:
    joined = joining_config(Ticket.decode(ticket.encode()), prepare(ticket), [])
    assert joined.model == run.model
    assert config_hash(dataclasses.replace(joined, data=run.data)) == config_hash(run)


@pytest.mark.parametrize("flags", [[], ["--allow-block", "other"], ["--background"], ["--service"]])
@pytest.mark.slow
def test_without_a_terminal_only_the_flag_gives_consent(ticket: Ticket, flags: list[str], capsys) -> None:
    assert main(["join", ticket.encode(), *flags]) == 2
    refusal = capsys.readouterr().err
    assert "experts.blocks:Moe of experts 1.0" in refusal and refusal.endswith("add --allow-block moe.\n")
    for flags in (["--allow-block", "moe"], []):
        with pytest.raises(SystemExit, match="goes on to join"):
            main(["join", ticket.encode(), *flags])


@pytest.mark.parametrize(("answer", "agrees"), [("y\n", True), ("\n", False), ("no\n", False), ("", False)])
def test_a_terminal_is_asked(run: RunConfig, tmp_path: Path, monkeypatch, answer: str, agrees: bool) -> None:
    monkeypatch.setattr(consent, "can_ask", lambda console: True)
    monkeypatch.setattr(sys, "stdin", io.StringIO(answer))
    screen = io.StringIO()
    try:
        consent.check_parts(run.custom_parts, tmp_path, "", PlainConsole(file=screen, width=200))
    except ValueError:
        assert not agrees
    assert (tmp_path / consent.CONSENT).exists() == agrees and run.model.block_hash[:12] in screen.getvalue()


def test_a_source_that_differs_in_any_file_is_refused_also_after_consent(run, ticket, package: Path, capsys) -> None:
    with pytest.raises(SystemExit, match="goes on to join"):
        main(["join", ticket.encode(), "--allow-block", "moe"])
    (package / "helpers.py").write_text("SCALE = 2\n")
    for command in (["join", ticket.encode(), "--allow-block", "moe"], ["doctor", ticket.encode()]):
        assert main(command) == 2
        assert "is not that of the run" in capsys.readouterr().err
    with pytest.raises(PartError, match="is not that of the run"):
        load_part("block", "moe", run.model.block_hash)  # as a shard does


@pytest.mark.parametrize(
    ("settings", "sentence"),
    [
        ({"model.block": "experts.blocks:Moe"}, "is not on this machine"),
        ({"model.block_hash": ""}, "is not that of the run"),
        ({"model.block_options": "options.json"}, "would change model.block_options"),
        ({"model": {"block_options": "options.json"}}, "would change model"),
        ({"data.source": "part:moe"}, "would change data.source"),
        ({"telemetry.callbacks": ["moe"]}, "would change telemetry.callbacks"),
    ],
)
def test_a_ticket_names_no_other_code(ticket: Ticket, settings: dict[str, object], sentence: str, capsys) -> None:
    changed = dataclasses.replace(ticket, settings={**ticket.settings, **settings})
    assert main(["join", changed.encode(), "--allow-block", str(changed.settings["model.block"])]) == 2
    assert sentence in capsys.readouterr().err
