"""What codecs, optimizers and outer optimizers share as parts: names, hashes, tickets and consent."""

import dataclasses
import io
import sys

import pytest

import tessera
from orchestrator.cli.main import main
from orchestrator.config.loading import config_hash
from orchestrator.environment.output.console import PlainConsole
from orchestrator.tickets.joining import system
from orchestrator.tickets.joining.ticket_config import joining_config, prepare
from orchestrator.tickets.ticket import Ticket
from sharding import parts
from sharding.codec_ends import CodecEnds
from tessera import consent, registry
from tests.orchestrator.config.resolved import load_resolved
from tests.orchestrator.tickets.test_tickets import GIVEN, issue, network, state_home  # noqa: F401 (fixtures)

KINDS = sorted(parts.BUILT_IN.keys() - {"schedule"})  # no participant runs a schedule


@pytest.fixture(autouse=True)
def no_earlier_parts(monkeypatch):
    monkeypatch.setattr(registry, "_parts", {})


@pytest.mark.parametrize("kind", KINDS)
def test_a_registered_method_reaches_other_processes_and_a_typo_finds_it(kind, tmp_path, monkeypatch):
    tessera.register(kind, "doubling", lambda x: 2 * x)
    monkeypatch.setenv(parts.REGISTERED, registry.hand_over(tmp_path)[parts.REGISTERED])

    assert parts.find_part(kind, "doubling").load()(21) == 42
    with pytest.raises(parts.PartError, match=r"is not that of the run"):
        parts.find_part(kind, "doubling", "0" * 64)
    with pytest.raises(parts.PartError, match=rf"{parts.BUILT_IN[kind][0]}.*Did you mean doubling\?"):
        parts.find_part(kind, "dubling")


@pytest.mark.parametrize("kind", KINDS)
def test_no_custom_part_takes_the_name_of_a_built_in_one(kind):
    assert registry.BUILT_IN == parts.BUILT_IN
    with pytest.raises(tessera.ConfigError, match="is built in"):
        tessera.register(kind, parts.BUILT_IN[kind][0], dict)


@pytest.fixture
def package(tmp_path, monkeypatch):
    """An installed package with a method of each kind, which no test here may import."""
    site = tmp_path / "site"
    (site / "methods-1.0.dist-info").mkdir(parents=True)
    (site / "methods-1.0.dist-info" / "METADATA").write_text("Name: methods\nVersion: 1.0\n")
    points = "".join(f"[tessera.{kind}s]\nmy_{kind} = methods:{kind}\n" for kind in KINDS)
    (site / "methods-1.0.dist-info" / "entry_points.txt").write_text(points)
    (site / "methods.py").write_text("raise SystemExit('it was imported')\n")
    monkeypatch.syspath_prepend(site)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(system, "check_before_joining", lambda *_: sys.exit("it goes on to join"))
    return site / "methods.py"


@pytest.fixture
def run(package):
    codec, optimizer, outer = (parts.find_part(kind, f"my_{kind}").source_hash for kind in KINDS)
    settings = [
        *("codec.name=my_codec", f"codec.source_hash={codec}", "codec.options={k: 3, inner: {a: b}}"),
        *("codec.description={rounding: dense}", "optimizer.name=my_optimizer", f"optimizer.source_hash={optimizer}"),
        *("averaging.interval=2", "averaging.outer_optimizer=my_outer_optimizer", f"averaging.outer_hash={outer}"),
    ]
    return load_resolved(None, [*GIVEN, *settings])


def test_a_ticket_has_names_hashes_and_options(run, tmp_path):
    ticket = issue(run, tmp_path)
    joined = joining_config(Ticket.decode(ticket.encode()), prepare(ticket), [])
    assert joined.codec == run.codec and [part.kind for part in joined.custom_parts] == KINDS
    assert config_hash(dataclasses.replace(joined, data=run.data)) == config_hash(run)


@pytest.mark.slow
def test_each_part_needs_consent_and_the_same_source(run, package, tmp_path, capsys):
    command = ["join", issue(run, tmp_path).encode(), "--allow-part", "my_codec"]
    assert main(command) == 2
    assert capsys.readouterr().err.endswith("add --allow-part my_optimizer,my_outer_optimizer.\n")
    command += ["--allow-part", "my_optimizer,my_outer_optimizer"]
    for words in (command, command[:2]):
        with pytest.raises(SystemExit, match="goes on to join"):
            main(words)
    package.write_text("changed = True\n")
    for words in (command, ["doctor", command[1]]):
        assert main(words) == 2
        assert "is not that of the run" in capsys.readouterr().err


def test_a_codec_that_only_the_model_names_needs_consent_too(run, tmp_path):
    ends = CodecEnds("my_codec", run.codec.source_hash, {}, 8, (0,), (1,), (1,))
    hidden = load_resolved(None, GIVEN)
    hidden = dataclasses.replace(hidden, model=dataclasses.replace(hidden.model, codec_ends=ends.as_text()))
    with pytest.raises(ValueError, match="add --allow-part my_codec"):
        consent.check_parts(hidden.custom_parts, tmp_path, "", PlainConsole(file=io.StringIO()))
