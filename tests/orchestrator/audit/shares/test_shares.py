"""`tessera shares` on runs with real signatures: A and B serve stage 0, C and D stage 1."""

from __future__ import annotations

import csv
import io
import json
import shutil
from dataclasses import asdict, replace
from decimal import Decimal
from fractions import Fraction
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actors.inference.accounting.accounts import OwnTallies
from actors.inference.serving.requests import Ending, RouteEnded
from actors.interface.status import Event
from actors.run_events.checks import WorkDisputed
from actors.run_events.membership import InvitationRevoked
from actors.steps.consensus.decision import Decision
from actors.transport.security.identity import Identity
from orchestrator.artifacts.export.places import find_checkpoint
from orchestrator.audit.shares.division import divided, read_amount
from orchestrator.audit.shares.stored_runs import StoredRuns
from orchestrator.audit.verification.served_tokens import Members, served_tokens
from orchestrator.cli.main import main
from orchestrator.inference.gateway.keys import KeyFile
from orchestrator.ledger.serving_file import add_tallies
from orchestrator.telemetry.records.genesis import Genesis, RunIdentity
from tests.actors.steps.support.builders import commit_record
from tests.orchestrator.audit.verification.signed_run import COUNTED, SignedRun

pytestmark = pytest.mark.slow
RELEASES = Path(__file__).parents[3] / "releases"
EQUAL = "shares.stage_cost=equal"


def trained(root, run_id, *timelines, resumed=None, first=0, settings=(), convicted=""):
    """Write `root/outputs/run_id` with these steps on each timeline. `resumed`: run, timeline and commit."""

    def plan(members):
        slots = iter(range(3 if convicted else 2, 99))  # the decision with the evidence is left out
        rollbacks, stages = (), {one.name: one.stage for one in members}
        barred = tuple(one.peer_id for one in members if one.name in convicted)
        for era, steps in enumerate(timelines):
            if era:
                rollbacks += ((timelines[era - 1].stop, steps.start),)
                yield Decision(next(slots), 1, members, steps.start, rollbacks=rollbacks)
            for step in steps:
                record = commit_record(step, counted=COUNTED, stages=stages, era=era, tokens=400)
                yield Decision(next(slots), 1, members, step + 1, record, rollbacks=rollbacks, convicted=barred)

    settings = [
        *settings,
        f"checkpoint.first_timeline={first}",
        *["checkpoint.url=s3://bucket/store"] * bool(timelines),
    ]
    if resumed:
        names = ("resume", "resume_timeline", "resume_commit")
        settings += map("checkpoint.{}={}".format, names, ("s3://bucket/store", *resumed[1:]), strict=False)
    run = SignedRun(root / "keys" / f"{run_id}{first}", plan=plan, run_id=run_id, settings=settings)
    run.report = shutil.copytree(run.write(), root / "outputs" / run_id, dirs_exist_ok=True)
    if resumed and resumed[0]:
        event = {"name": "ResumedFromCheckpoint", "data": {"run": resumed[0], "commit": resumed[2]}}
        (run.report / "events.jsonl").write_text(json.dumps(event))
    return run


def tallies_of(run, signers="BAC", key="alice", route="AC", tokens=100, signing=None):
    """What these sign for a request at B's gateway."""
    peers, identity = tuple(run.keys[name].peer_id for name in route), RunIdentity.of(run.genesis)
    for name in signers:
        me = signing or run.keys[name]
        own = OwnTallies(me.peer_id, key, lambda one, me=me: me.sign(one.text(identity.run_id, identity.config_hash)))
        for stage in [-1] * (name == "B") + [stage for stage, hop in enumerate(route) if hop == name]:
            own.count(RouteEnded(run.keys["B"].peer_id, 1, key, 0, peers, stage, tokens - 40, 0, 40, Ending.FINISHED))
        yield from own.news()


def served(run, *arguments, **options):
    add_tallies(run.report, tallies_of(run, *arguments, **options), RunIdentity.of(run.genesis))


@pytest.fixture
def shares(capsys):
    def run(*arguments, code=0):
        assert main(["shares", *map(str, arguments), "--json"]) == code
        answer = json.loads(capsys.readouterr().out)
        assert sum(one["share"] for one in answer["contributors"]) == pytest.approx(1, abs=1e-12)
        return answer

    return run


def column(answer, name):
    return {one["name"]: one[name] for one in answer["contributors"]}


def steps(answer):
    return {one["run_id"]: one["steps"] for one in answer["runs"]}


def test_training_and_serving_count_by_the_signed_rule(tmp_path, shares):
    run = trained(tmp_path, "run", range(1), settings=[EQUAL, "shares.training_weight=1", "shares.serving_weight=4"])
    served(run)
    answer = shares(run.report, "--amount", "0.10")
    assert column(answer, "share") == {"A": 700 / 1600, "C": 600 / 1600, "D": 200 / 1600, "B": 100 / 1600}
    assert column(answer, "payout") == {"A": "0.04", "C": "0.04", "D": "0.01", "B": "0.01"}
    assert answer["api_keys"] == [{"key": "alice", "requests": 1, "prompt_tokens": 60, "completion_tokens": 40}]


def test_served_tokens_count_only_as_far_as_the_gateway_and_a_neighbour_have_signed(tmp_path, shares):
    run = trained(tmp_path, "run", range(1))
    served(run, "BA")
    served(run, "C", tokens=70)
    served(run, "B", key="own", route="BD", tokens=10**6)
    assert column(shares(run.report), "served_tokens") == {"A": 70, "B": 0, "C": 100, "D": 0}
    served(run, "D", key="own", route="BD", tokens=50)
    answer = shares(run.report)
    assert column(answer, "served_tokens") == {"A": 70, "B": 50, "C": 100, "D": 50}
    assert any("lack a second signature" in note for note in answer["notes"])


def test_changed_invented_repeated_and_foreign_records_are_found(tmp_path, shares, capsys):
    run, other = trained(tmp_path, "run", range(1)), trained(tmp_path, "other", range(1))
    served(run)
    served(other)
    path, true = run.report / "serving.jsonl", shares(run.report)
    text, foreign = path.read_text(), (other.report / "serving.jsonl").read_text()
    line = text.splitlines(keepends=True)[1]
    served(run, "A", key="more", signing=Identity.load_or_create(tmp_path / "stranger"))
    for false, found, counts_the_same in (
        (path.read_text(), "no member of this run", True),
        (text.replace('"new_tokens": 40', '"new_tokens": 41'), "has not signed", False),
        (text.replace("alice", "bob"), "has not signed", False),
        (text + line.replace('"page": "alice', '"page": "new'), "has not signed", True),
        (text + line, "repeats the record in line 2", True),
        (text + foreign.splitlines(keepends=True)[1], "no member of this run", True),
        (foreign, "records of another run", False),
        (text + line[:50], "is no serving record", True),
        (text.replace("serving/1", "serving/2"), "this Tessera reads", False),
    ):
        path.write_text(false)
        answer = shares(run.report, code=1)
        assert found in answer["problems"][0]
        assert (answer["contributors"] == true["contributors"]) == counts_the_same
        assert main(["verify", str(run.report)]) == 1 and found in capsys.readouterr().out


def test_all_resumes_count_and_each_step_once(tmp_path, shares):
    first = trained(tmp_path, "first", range(6), range(2, 5))
    trained(tmp_path, "unrelated", range(9))
    trained(tmp_path, "given-up", range(4, 7), resumed=("first", 1, 4), first=2)
    trained(tmp_path, "second", range(5, 8), resumed=("first", 0, 5), first=3)
    trained(tmp_path, "third", range(7, 9), resumed=("", 3, 7), first=4)
    trained(tmp_path, "failed-at-once", range(0), resumed=("first", 0, 2), first=5)
    serving = trained(tmp_path, "serving", resumed=("third", 4, 9), first=5, settings=["serve.only=true"])
    served(serving)
    for named in (first, serving):
        answer = shares(named.report)
        assert steps(answer) == {"first": [[1, 5]], "second": [[6, 7]], "third": [[8, 9]], "serving": []}
        assert sum(one["trained_tokens"] for one in answer["contributors"]) == 9 * 400 * 2
        assert sum(one["served_tokens"] for one in answer["contributors"]) == 200
        assert not answer["missing"] and any("given-up is left out" in note for note in answer["notes"])
    (table := tmp_path / "payees.csv").write_text("participant,payee\nA,Ada\n")
    assert "4 keys are called" in shares(first.report, "--payees", table)["notes"][-1]
    assert steps(shares(first.report, "--no-later")) == {"first": [[1, 5]]}
    moved = shutil.move(first.report, tmp_path / "elsewhere")
    missing = shares(serving.report)["missing"]
    assert "1 to 5" in missing[0] and "run first" in missing[1]
    assert not shares(serving.report, moved)["missing"]


def test_a_run_id_that_was_used_again_keeps_the_records_of_both_runs(tmp_path, shares):
    old = trained(tmp_path, "run", range(4))
    served(old)
    (old.report / "decisions.jsonl").rename(old.report / "decisions.1.jsonl")
    served(trained(tmp_path, "run", range(3, 5), resumed=("run", 0, 3), first=1))
    answer = shares(old.report)
    assert [one["steps"] for one in answer["runs"]] == [[[1, 3]], [[4, 5]]] and answer["api_keys"][0]["requests"] == 2


def test_decisions_that_are_missing_or_repeated_are_named(tmp_path, shares):
    path = trained(tmp_path, "run", range(5)).report / "decisions.jsonl"
    lines = path.read_text().splitlines(keepends=True)
    path.write_text("".join(lines[:3] + lines[4:-1]))
    assert shares(path)["missing"][0].endswith(": 2, 5.")
    path.write_text("".join([*lines, lines[-1]]))
    answer = shares(path, code=1)
    assert steps(answer) == {"run": [[1, 5]]} and "comes after" in answer["problems"][0]


def test_a_served_token_weighs_as_much_as_its_own_stage(tmp_path, shares, monkeypatch):
    monkeypatch.setattr("orchestrator.audit.shares.division.parameters_of", lambda genesis: [1000, 3000])
    served(run := trained(tmp_path, "run", range(1)))
    answer = shares(run.report)  # 400 trained tokens weigh 1200, and 100 served ones 100
    assert column(answer, "serving_share") == {"A": 25 / 1300, "B": 0, "C": 75 / 1300, "D": 0}
    assert column(answer, "training_share") == {"A": 225 / 1300, "B": 75 / 1300, "C": 450 / 1300, "D": 450 / 1300}


def test_each_served_token_is_paid_in_one_period(tmp_path, shares, capsys):
    run, (may, june, july) = trained(tmp_path, "run", range(1)), (tmp_path / name for name in ("5", "6", "7"))
    served(run)
    shares(run.report, "--save", may)
    served(run, key="bob", tokens=70)
    answer = shares(run.report, "--since", may, "--save", june)
    assert column(answer, "served_tokens") == {"A": 70, "B": 0, "C": 70, "D": 0}
    assert column(answer, "trained_tokens")["A"] == 300 and [one["key"] for one in answer["api_keys"]] == ["bob"]
    mislaid = (run.report / "serving.jsonl").rename(tmp_path / "mislaid")
    assert "has counted more" in shares(run.report, "--since", june, "--save", july)["missing"][0]
    mislaid.rename(run.report / "serving.jsonl")
    assert not any(column(shares(run.report, "--since", july), "served_tokens").values())
    other = RELEASES / "shares_statement.json"
    assert not shares(RELEASES / "4e95974", "--since", other)["missing"]
    for option, path, why in (
        ("--save", may, "exists"),
        ("--since", other, "another model"),
        ("--since", __file__, "not a"),
    ):
        assert main(["shares", str(run.report), option, str(path)]) == 2 and why in capsys.readouterr().err


def test_open_disputes_and_revocations_are_shown_and_change_no_share(tmp_path, shares, capsys):
    run = trained(tmp_path, "run", range(2), convicted="D")
    before = shares(run.report)
    events = [*(WorkDisputed(1, name, (other,), "A") for name, other in ("AB", "BA", "CD")), InvitationRevoked("C")]
    (run.report / "events.jsonl").write_text("\n".join(json.dumps(asdict(Event.of(one, 0.0, ""))) for one in events))
    answer = shares(run.report)
    assert [(one["name"], one["kind"]) for one in answer["disputes"]] == [("A", "disputed"), ("C", "revoked")]
    assert answer["contributors"] == before["contributors"]
    assert main(["shares", str(run.report), "--csv"]) == 0 and "those of B in step 2" in capsys.readouterr().err


def test_the_machines_of_a_person_have_one_line(tmp_path, shares, capsys):
    names, sites = {"A": "Ada", "B": "Ada-2", "C": "Ada-3", "D": "Dan"}, {"C": "site-cluster", "D": "site-cluster"}

    def plan(members):
        groups = tuple((one.peer_id, sites.get(one.name, "site-ada")) for one in members)
        named = tuple(replace(one, name=names[one.name]) for one in members)
        counted = {names[name]: indices for name, indices in COUNTED.items()}
        record = commit_record(0, counted=counted, stages={one.name: one.stage for one in named}, tokens=400)
        yield Decision(2, 2, named, 1, record, groups=groups, finished=True)

    folder = SignedRun(tmp_path, plan=plan).write()
    assert column(shares(folder), "trained_tokens") == {"Ada": 400, "Ada-3": 200, "Dan": 200}
    (table := tmp_path / "payees.csv").write_text("participant,payee\nAda,Mrs King\n")
    assert column(shares(folder, "--payees", table), "trained_tokens")["Mrs King"] == 400
    assert main(["verify", str(folder)]) == 0
    assert "2 keys" in (text := capsys.readouterr().out) and "Ada-2" not in text


def test_a_convicted_member_keeps_what_it_has_earned_before(tmp_path, shares):
    answer = shares(trained(tmp_path, "run", range(3), convicted="A").report)
    assert column(answer, "trained_tokens") == {"A": 300, "B": 300, "C": 600, "D": 600}
    assert any("A was removed for false work: it earns nothing from step 2 on" in note for note in answer["notes"])


def test_payees_join_keys_and_their_names_stay_text(tmp_path, capsys):
    run, table = trained(tmp_path, "-run", range(1), settings=[EQUAL]), tmp_path / "payees.csv"
    served(run, key="[bold]\x1b[2J", tokens=50)
    rows = ["Payee;Participant", "=1+1;a", f"=1+1;{run.keys['B'].peer_id[:16]}", "@x\x1b[/b];*run/C", '"a;+b";D', "x;E"]
    table.write_text("\r\n".join(rows), "utf-16")
    command = ["shares", str(run.report), "--payees", str(table), "--amount", "100"]
    assert main([*command, "--csv"]) == 0
    out, err = capsys.readouterr()
    lines = list(csv.DictReader(io.StringIO(out)))
    assert [one["name"] for one in lines] == ["'=1+1", "'@x\\x1b[/b]", "a;'+b"] and lines[0]["runs"] == "'-run"
    assert [sum(Decimal(one[name]) for one in lines) for name in ("share", "payout")] == [1, 100]
    assert "Line 6" in err
    assert main(command) == 0
    text = capsys.readouterr().out
    assert "@x\\x1b[/b]" in text and "[bold]\\x1b[2J" in text and "\x1b" not in text
    table.write_text("participant,payee\nA,one\n*,other\n")
    assert main(command) == 2 and "two payees" in capsys.readouterr().err


def test_a_pattern_of_names_does_not_match_the_id_of_the_run(tmp_path, shares):
    run, table = trained(tmp_path, "a_2", range(1)), tmp_path / "payees.csv"
    table.write_text("participant,payee\na*,The lab\n")
    assert set(column(shares(run.report, "--payees", table), "share")) == {"The lab", "B", "C", "D"}


def test_a_resume_whose_ledger_cannot_be_read_is_named(tmp_path, shares):
    first = trained(tmp_path, "first", range(2), settings=["shares.serving_weight=9"])
    second = trained(tmp_path, "second", range(2, 4), resumed=("first", 0, 2), first=1)
    assert "only defaults were signed in second" in shares(first.report)["notes"][-1]
    (second.report / "decisions.jsonl").write_text("damaged\n")
    assert "If run second has worked for this model" in shares(first.report)["missing"][0]


def test_a_checkpoint_belongs_to_the_training_with_its_settings_if_two_have_its_id(tmp_path):
    runs, manifest = StoredRuns(), find_checkpoint(str(RELEASES / "4e95974" / "checkpoints")).manifest
    writer = runs.add(RELEASES / "4e95974")
    later = runs.add(trained(tmp_path, manifest.run, range(9)).report)
    assert runs.writer(manifest.id, manifest.run) is later
    assert runs.writer(manifest.id, manifest.run, manifest=manifest) is writer


def test_stored_serving_records_and_api_keys_open():
    folder = RELEASES / "serving"
    stored = json.loads((folder / "checked.json").read_text())
    served = served_tokens([folder], Genesis.from_dict(stored["genesis"]), Members(stored["names"], frozenset()))
    assert (served.to_json(), served.problems) == (stored["served"], [])
    assert [(key.name, bool(key.revoked)) for key in KeyFile(str(folder / "api-keys.json")).read()] == [("alice", True)]


def test_the_folders_of_releases(shares, capsys):
    assert steps(shares(RELEASES / "4e95974")) == {"fixture": [[1, 6]]}
    assert not shares(RELEASES / "local_steps")["missing"]
    assert shares(RELEASES / "guest")["missing"]
    assert main(["shares", str(RELEASES / "0275dc1")]) == 2 and "cannot be verified" in capsys.readouterr().err
    assert steps(shares(RELEASES / "4e95974" / "checkpoints")) == {"fixture": [[1, 3]]}


@given(st.lists(st.integers(1, 10**12), min_size=1, max_size=9), st.decimals(0, 10**20, places=3))
def test_payouts_add_up_exactly_and_are_within_one_unit(work, amount):
    shares = [Fraction(one, sum(work)) for one in work]
    parts = [Fraction(part) for part in divided(read_amount(f"{amount:f}"), shares)]
    assert sum(parts) == Fraction(amount)
    assert all(
        abs(part - share * Fraction(amount)) < Fraction(1, 1000) for part, share in zip(parts, shares, strict=True)
    )


@pytest.mark.parametrize(("text", "decimals"), [("1,000", None), ("-1", None), ("1e3", None), (".", 2), ("1.5", 0)])
def test_an_amount_that_could_be_misread_is_refused(text, decimals):
    with pytest.raises(ValueError, match="--amount"):
        read_amount(text, decimals)
