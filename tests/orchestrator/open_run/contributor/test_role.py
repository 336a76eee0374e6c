"""A contributor's command at a real door on loopback. Its participants are stand-ins that end as a test says."""

# The fixtures come from the tests of the door.
# ruff: noqa: F811
import contextlib
import threading
from dataclasses import replace
from datetime import datetime
from io import StringIO
from types import SimpleNamespace
from unittest import mock

import pytest

from actors.interface.status import ContributorStatus
from actors.limits.allowance import LEAVE, PAUSE, USAGE
from actors.participant.storage.state_dir import delete_owner, joined_folder, joined_folders
from actors.steps.open_run.trust.roles import is_contributor_ticket
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity
from orchestrator.cli.main import main
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.console import PlainConsole
from orchestrator.open_run.admission.client import DoorClient
from orchestrator.open_run.admission.messages import Answer
from orchestrator.open_run.contributor import joining as command
from orchestrator.open_run.contributor import minimums
from orchestrator.open_run.contributor.account import own_account
from orchestrator.open_run.contributor.display import Standing
from orchestrator.open_run.contributor.door_queue import DoorQueue
from orchestrator.open_run.contributor.role import MAX_FAILURES, ContributorMachine
from orchestrator.open_run.public_page.credit import Leaderboard
from orchestrator.open_run.public_page.summary import Row
from orchestrator.tickets.commands.join import JOINED_RUN
from orchestrator.tickets.joining.background import AS_SERVICE, STARTED_AGAIN, Waiting
from orchestrator.tickets.joining.clock import Clock
from orchestrator.tickets.joining.last_join import last_join, remember_join
from orchestrator.tickets.joining.role import RunEnded
from orchestrator.tickets.operate.join import LaunchMode
from tests.orchestrator.open_run.admission.test_service import client_of, config, line_of, opened, own_state, status_of  # noqa: F401

FINISHED = RunEnded("finished")


class StartsAgainError(Exception):
    pass


class Home(ContributorMachine):
    """`ends` are what its participants do, one after the other: a result, or a function that returns one."""

    is_restarted = False

    def __init__(self, *ends, sleep=lambda seconds: None):
        super().__init__("")
        self.ends = list(ends)
        self.clock = SimpleNamespace(monotonic=lambda: 0.0, sleep=sleep)
        self.configs = []
        self.free = 64 << 30
        self.terminal = StringIO()
        self.was_stopped = False

    def check_machine(self, config, console, *, is_guest):
        pass

    def measure(self, config, up_mbps):
        up_mbps = min(up_mbps, config.limits.up_mbps or up_mbps)
        return minimums.Machine("CPU", 2.0, up_mbps, minimums.FreeMemory(self.free, (), False))

    def accepting(self, ticket, folder, mesh):
        return []

    def repeating(self, work, every_s, name):
        self.ask_for_news = work
        return contextlib.nullcontext()

    def run(self, kind, config, console):
        return SimpleNamespace(steps=0, stop=lambda: setattr(self, "was_stopped", True), until_ended=self._participant)

    def _participant(self, config):
        self.configs.append(config)
        end = self.ends.pop(0)
        return end(config) if callable(end) else end

    def ended(self, folder, end, console, *, restarts):
        if restarts:
            raise StartsAgainError
        return int(end.outcome != "finished")

    def join(self, *settings, name="Ada"):
        self.is_restarted = False
        console = PlainConsole(file=self.terminal, width=300)
        while True:
            with contextlib.suppress(StartsAgainError):
                return command.contribute(line_of(), name, "", settings, LaunchMode.HERE, console, system=self)
            self.is_restarted = True


def identity_in(config):
    return Identity.load_or_create(config.site.folder / config.site.names[0])


def resumed(config):
    return replace(config, checkpoint=replace(config.checkpoint, first_timeline=1))


def test_a_ticket_of_the_door_makes_a_contributor_of_her_account_in_her_one_folder(config):
    home = Home(FINISHED)
    with opened(config):
        assert home.join(name="Zoë") == 0
    (started,) = home.configs
    crypto = RunCrypto(identity_in(started), "lab")
    assert is_contributor_ticket(crypto.ticket(crypto.credential), crypto.group(crypto.credential))
    assert crypto.ticket(crypto.credential).startswith(f"{own_account().id}/")
    assert joined_folders("lab") == [started.site.folder] == [joined_folder("lab", "Zoë")]
    assert (started.checkpoint.url, started.telemetry.wandb) == ("", "disabled")
    said = home.terminal.getvalue()
    assert "Joining run lab as Zoë." in said and "--gb-per-day" in said and "door_Zoë" not in said


def test_her_last_line_has_the_credit_of_her_last_steps_and_the_door_stays_until_she_has_it(config):
    def work(started):
        for credit in (11_100, 13_822):
            home.ask_for_news()
            account = own_account().id
            service.credit.leaderboard = Leaderboard.of([Row(1, account, "Ada", credit, 1.0, credit)])
        service.look(status_of(contributors=(ContributorStatus(started.site.names[0], account, 0),)))
        service.finish()
        assert service._lacks_news()
        return FINISHED

    home = Home(work)
    with opened(config) as service:
        assert home.join() == 0 and not service._lacks_news()
    assert home.terminal.getvalue().splitlines()[-2] == "Ada: credit 13.8k tokens, rank 1 of 1."


@pytest.mark.parametrize("has_heard_end", [False, True])
def test_her_last_line_says_if_a_door_that_is_gone_may_not_have_told_all(config, has_heard_end):
    def work(started):
        if has_heard_end:
            service.finish()
        home.ask_for_news()
        lab.close()
        return FINISHED

    home = Home(work)
    with contextlib.ExitStack() as lab:
        service = lab.enter_context(opened(config))
        assert home.join() == 0
    assert ("may lack your last steps" in home.terminal.getvalue()) != has_heard_end


def test_after_a_resume_she_joins_anew_with_her_key_and_traffic_but_without_her_old_files(config):
    keys = []

    def until_the_resume(started):
        keys.append(identity_in(started).peer_id)
        (started.site.folder / USAGE).write_text("{}")
        home.ask_for_news()
        assert not home.was_stopped
        lab.close()
        delete_owner("lab")
        lab.enter_context(opened(resumed(config)))
        home.ask_for_news()
        assert home.was_stopped
        return RunEnded("stopped")

    home = Home(until_the_resume, FINISHED)
    with contextlib.ExitStack() as lab:
        lab.enter_context(opened(config))
        assert home.join() == 0
    names = [started.site.names[0] for started in home.configs]
    assert [name[:11] for name in names] == ["door_Ada-0-", "door_Ada-1-"]
    assert [(joined_folder("lab", "Ada") / name).exists() for name in (*names, USAGE)] == [False, True, True]
    assert keys == [identity_in(home.configs[1]).peer_id]


def test_the_snapshot_that_version_0_7_has_kept_beside_her_folder_is_taken_over(config):
    with opened(config) as service:
        first = Home(RunEnded("stopped", is_interrupted=True))
        first.join()
        name = first.configs[0].site.names[0]
        for former, start in ((name, service._start), ("door_Ada-7-abcd", "earlier")):
            (joined_folder("lab", former) / former).mkdir(parents=True)
            (joined_folder("lab", former) / former / "snapshot").touch()
            (joined_folder("lab", former) / "start").write_text(start)
        (joined_folder("lab", "Ada") / "attempts.json").unlink()
        Home(FINISHED).join()
    assert joined_folders("lab") == [joined_folder("lab", "Ada")]
    assert (joined_folder("lab", "Ada") / name / "snapshot").exists()


@pytest.mark.parametrize("limit", ["pause", "hours"])
def test_a_machine_that_may_not_work_takes_no_seat(config, tmp_path, limit):

    folder = joined_folder("lab", "Ada")
    folder.mkdir(parents=True)
    hour = datetime.now().hour
    settings = [f"limits.hours={(hour + 2) % 24}-{(hour + 3) % 24}"] if limit == "hours" else []
    if limit == "pause":
        (folder / PAUSE).touch()
    with opened(config):
        assert Home(sleep=lambda seconds: (folder / LEAVE).touch()).join(*settings) == 130
        assert client_of(tmp_path, "Bo").ask("ticket").ticket


def test_a_wrong_limit_is_refused_before_any_door_is_asked(config):
    with opened(config):
        pass
    with pytest.raises(ConfigError, match="hours"):
        Home(sleep=pytest.fail).join("limits.hours=always")


def test_a_mistyped_setting_is_not_remembered(config):
    with opened(config):
        Home(FINISHED).join("limits.up_mbps=40")
        with pytest.raises(ConfigError, match="locl"):
            Home().join("limits.up_mbps=40", "locl.threads=2")
    assert last_join("lab")[2:] == ["limits.up_mbps=40"]


def port_is_taken(config):
    raise OSError("the port is taken")


@pytest.mark.parametrize("end", [RunEnded("failed"), port_is_taken, lambda config: 1 / 0])
@pytest.mark.slow
def test_a_machine_that_fails_again_and_again_waits_longer_each_time_and_then_ends(config, end):
    waited = []
    home = Home(*[end] * MAX_FAILURES, sleep=lambda seconds: waited.append(len(home.configs)))
    with opened(config), pytest.raises(ConfigError, match="failed 5 times"):
        home.join()
    assert [waited.count(failures) for failures in range(1, MAX_FAILURES)] == [5, 10, 20, 40]


def test_a_service_outlasts_a_busy_machine_and_many_failures(config, monkeypatch):
    monkeypatch.setenv(AS_SERVICE, "1")
    waited = []

    def sleep(seconds):
        waited.append(len(home.configs))
        home.free = 64 << 30

    home = Home(*[RunEnded("failed")] * (MAX_FAILURES + 1), FINISHED, sleep=sleep)
    home.free = 1 << 20
    with opened(config):
        assert home.join() == 0
    assert [waited.count(failures) for failures in range(MAX_FAILURES + 2)] == [900, 5, 10, 20, 40, 900, 900]
    assert "cannot use it now" in home.terminal.getvalue()


@pytest.mark.parametrize(("run_id", "state"), [("lab", "finished"), ("lab", "stopped"), ("other", "finished")])
@pytest.mark.slow
def test_a_machine_that_was_away_at_the_end_reads_it_on_the_page(config, monkeypatch, run_id, state):
    pages = {"https://lab.example/": SimpleNamespace(run_id=run_id, state=state)}
    monkeypatch.setattr("orchestrator.open_run.public_page.health.read_summary", pages.pop)
    with opened(replace(config, public=replace(config.public, url="https://lab.example/"))):
        Home(RunEnded("stopped", is_interrupted=True)).join()
    home = Home(sleep=lambda seconds: (joined_folder("lab", "Ada") / LEAVE).touch())
    assert home.join() == (0 if (run_id, state) == ("lab", "finished") else 130)
    assert not pages


def test_a_silent_page_does_not_keep_a_machine_from_the_door(monkeypatch):
    answers = threading.Event()

    def read_summary(page):
        answers.wait(600)
        return SimpleNamespace(run_id="lab", state="finished")

    monkeypatch.setattr("orchestrator.open_run.public_page.health.read_summary", read_summary)
    monkeypatch.setattr("orchestrator.open_run.contributor.role.PAGE_ANSWER_S", 0.01)
    assert not Home().has_finished("https://lab.example/", "lab")
    answers.set()


def test_those_who_wait_hear_their_place_and_the_end_of_the_run(config, tmp_path, monkeypatch):
    monkeypatch.setattr("orchestrator.open_run.admission.service.time.sleep", lambda seconds: None)
    with opened(config) as service:
        assert client_of(tmp_path, "Bo").ask("ticket").ticket
        home = Home(sleep=lambda seconds: service.finish())
        assert home.join() == 0
    said = home.terminal.getvalue()
    assert "number 2 in the queue, and the wait may be about 1 min" in said and "has finished. Thank you" in said


def test_a_wait_that_outlasts_its_estimate_is_explained(tmp_path):
    answers = iter([*[Answer(place=1, wait_s=60)] * 3, Answer(ticket="ticket")])
    client = SimpleNamespace(ask=lambda wants: next(answers), door="127.0.0.1:1", line=mock.Mock())
    reasons = []
    waiting = SimpleNamespace(folder=tmp_path, wait=lambda reason, seconds: reasons.append(reason), note=print)
    DoorQueue(client, waiting, SimpleNamespace(monotonic=lambda: 40.0 * len(reasons))).admission()
    assert ["may be full" in reason for reason in reasons] == [False, False, True]


def test_slips_in_the_command_get_advice_for_a_stranger(config, capsys):
    with opened(config):
        line = line_of().encode()
    for arguments, advice in {
        ("join", "http://127.0.0.1:1/"): "the address of a page",
        ("join", line, "Bob"): "A name follows --name",
        ("join", "tessera", "join", line, "Bob"): "Cannot read Bob",
        ("status", "127.0.0.1:1"): "with http:// or https://",
    }.items():
        assert main(arguments) == 2
        assert advice in capsys.readouterr().err


def test_the_status_of_a_contributor_who_has_left_has_her_credit_and_the_way_back(capsys):
    folder = joined_folder("lab", "Ada")
    folder.mkdir(parents=True)
    Standing(5000, 2, 3, "").write(folder)
    assert main(["status"]) == 2
    assert "`tessera join` brings it back. Ada: credit 5.00k tokens, rank 2 of 3" in capsys.readouterr().err


def test_a_machine_that_falls_short_is_told_by_how_much(config):
    home = Home()
    home.free = 1 << 20
    with opened(replace(config, public=replace(config.public, min_tflops=5, min_up_mbps=10))) as service:
        with pytest.raises(ConfigError, match=r"more than is free.*is 3 more than.*is 6.0 Mbit/s more than"):
            home.join("limits.up_mbps=4")
        assert service.news.waiting == 0


def waiting_in(folder):
    folder.mkdir(parents=True, exist_ok=True)
    return Waiting(folder, lambda why: None, PlainConsole(quiet=True), lambda seconds: None)


@pytest.mark.parametrize(("rates", "found"), [([2, 0, 20], 20), ([2, 3, 2, 1], 3), ([0] * 24, 0)])
def test_an_uplink_is_measured_again_before_it_counts_as_too_slow(config, tmp_path, rates, found):
    with opened(config):
        client = client_of(tmp_path, "Ada")
        client.uplink_mbps = iter(rates).__next__
        assert DoorQueue(client, waiting_in(tmp_path), Clock()).uplink_mbps(5) == found


def test_a_door_that_has_not_counted_yet_takes_no_credit_away(tmp_path):
    answers = iter([Answer(credit=70, rank=2, ranked=9, page="https://lab.example/\x1b[2J"), Answer()])
    client = SimpleNamespace(line=SimpleNamespace(run_id="lab"), ask=lambda wants: next(answers))
    queue = DoorQueue(client, waiting_in(tmp_path), Clock())
    for _ in range(2):
        assert not queue.is_resumed("start")
        assert Standing.read(tmp_path) == Standing(70, 2, 9, "https://lab.example/[2J")


def test_after_the_first_time_the_command_needs_no_argument(config, monkeypatch):
    with opened(config):
        Home(RunEnded("stopped", is_interrupted=True)).join("limits.gb_per_day=50", "limits.up_mbps=9")
    given = []
    monkeypatch.setattr(command, "contribute", lambda *arguments: given.append(arguments) or 0)
    assert main(["join"]) == main(["join", "lab", "--up", "30"]) == 0
    assert [arguments[0] for arguments in given] == [line_of()] * 2
    assert given[0][3] == ["limits.gb_per_day=50", "limits.up_mbps=9"]
    assert given[1][3] == ["limits.gb_per_day=50", "limits.up_mbps=30"]


def test_a_command_that_starts_again_stays_in_its_run_and_needs_no_account_file(config, monkeypatch):
    with opened(config):
        Home(RunEnded("stopped", is_interrupted=True)).join()
    other = joined_folder("other", "Ada")
    other.mkdir(parents=True)
    remember_join(other, "a newer line", [])
    monkeypatch.setenv(STARTED_AGAIN, "1")
    monkeypatch.setenv(JOINED_RUN, "lab")
    given = []
    monkeypatch.setattr(command, "contribute", lambda *arguments: given.append(arguments) or 0)
    assert main(["join", "--account", "deleted.key"]) == 0
    assert given[0][:3] == (line_of(), "", "")


def test_a_thin_downlink_is_measured_again_and_then_named(config, monkeypatch):
    rates = [3.0, 4.0, 2.0, 3.0]

    def measure(client):
        client.down_mbps = rates.pop()
        return 50.0

    monkeypatch.setattr(DoorClient, "uplink_mbps", measure)
    with (
        opened(replace(config, public=replace(config.public, min_up_mbps=10))),
        pytest.raises(ConfigError, match=r"machine: it needs a downlink of 10.0 Mbit/s, which is 6.0 Mbit/s more"),
    ):
        Home().join()
