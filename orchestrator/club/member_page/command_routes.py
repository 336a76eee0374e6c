"""The routes with which a member runs her club from her page. Each turns a form into a `tessera` command."""

from __future__ import annotations

import asyncio
import contextlib
import re
import shutil
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from aiohttp import web
from pydantic import BaseModel

from checkpoint.storage.free_space import free_bytes
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.host_record import FILE
from orchestrator.club.member_page.access import check_runs_commands
from orchestrator.club.member_page.club_view import objective_for_new_files
from orchestrator.club.member_page.flag_advice import in_words_of_page
from orchestrator.club.member_page.jobs import Jobs
from orchestrator.telemetry.format.text import size
from orchestrator.trustees.consent import pending_requests

KINDS = ("invite", "file", "version", "backup", "export")
UPLOAD = "upload"
"""The folder for uploads, in the folder of the jobs. It has the file that is being added."""
UPLOAD_PAUSE_S = 60.0
DRY_RUN = "--dry-run"
_SETTING = re.compile(r"(train|optimizer)\.\w+=[\d.][\d.e+-]*", re.ASCII)
"""Other settings name files and code, which no other user of this machine may choose for her."""

HandOver = Callable[[Sequence[str]], None]
"""Ends the member's command, and runs `tessera` with these arguments in its place."""


class _Form(BaseModel):
    name: str = ""
    source: str = ""
    path: str = ""
    version: int = 0
    steps: str = ""
    settings: str = ""


class CommandRoutes:
    """They work only at the machine itself.

    Args:
        folder: the member's.
        hand_over: None if a program has started her command, which then cannot choose another version.
        settings: of this machine, as `key=value`, for the command that takes over.
    """

    def __init__(self, folder: Path, hand_over: HandOver | None = None, settings: Sequence[str] = ()) -> None:
        self._folder = folder
        self._club = f"{folder.parent.name}/{folder.name}"
        self._hand_over = hand_over
        self._settings = settings
        self._jobs = Jobs(folder)
        self._upload = self._jobs.folder / UPLOAD
        self._busy = asyncio.Lock()
        with contextlib.suppress(OSError, ValueError):
            if (job := self._jobs.find("version")) is not None and job.code == 0:  # this process is its result
                self._jobs.forget("version")

    def add_to(self, router: web.UrlDispatcher) -> None:
        """Add the routes."""
        actions = {
            "invite": self._invite,
            "train": self._train,
            "serve": lambda form: self._change_version(f"--serve={form.version}"),
            "abandon": lambda form: self._change_version("--abandon"),
            "cancel": lambda form: self._cancel_version(),
            "backup": self._backup,
            "export": self._export,
            "export/withdraw": self._withdraw_export,
            "file/send": self._send_file,
        }
        for name, action in actions.items():
            router.add_post(f"/api/commands/{name}", partial(self._act, action))
        router.add_put("/api/commands/file", self._check_file)
        for kind in KINDS:
            router.add_post(f"/api/commands/{kind}/stop", partial(self._act, partial(self._stop, kind)))
            router.add_post(f"/api/commands/{kind}/close", partial(self._act, partial(self._close, kind)))

    async def close(self) -> None:
        """End the one job whose result needs this process."""
        with contextlib.suppress(OSError, ValueError):
            await asyncio.to_thread(self._jobs.stop, "version", "The club has started again meanwhile. Ask once more.")

    def view(self, is_host: bool | None) -> dict[str, Any]:
        """Return what the page offers and what its jobs say. `is_host` is None until the club has begun."""
        jobs = {kind: job for kind in KINDS if (job := self._jobs.view(kind))}
        if "file" in jobs:
            jobs["file"]["lines"] = [line.replace(f"{self._upload}/", "") for line in jobs["file"]["lines"]]
        for job in jobs.values():
            job["lines"] = in_words_of_page(job["lines"], job["arguments"], has_failed=job["state"] == "failed")
        if "export" in jobs:
            jobs["export"]["is_open"] = _has_open_request()
        invites = (self._folder / FILE).exists() if is_host is None else is_host
        return {"jobs": jobs, "invites": invites, "chooses_versions": bool(is_host and self._hand_over)}

    async def _act(self, action: Callable[[_Form], object], request: web.Request) -> web.Response:
        check_runs_commands(request)
        form = _Form.model_validate_json(await request.read() or b"{}")
        async with self._busy:
            await asyncio.shield(asyncio.to_thread(action, form))
        return web.json_response({})

    def _stop(self, kind: str, form: _Form) -> None:
        self._jobs.stop(kind, "You have stopped it.")

    def _close(self, kind: str, form: _Form) -> None:
        self._jobs.forget(kind)
        if kind == "file":
            self._delete_upload()

    # The host

    def _check_host(self) -> None:
        club = ClubFolder.at(self._folder)
        host = club.state().charter.host if club is not None and club.notice.charters else self._folder.name
        if host != self._folder.name or not (self._folder / FILE).exists():
            raise ValueError("Only the club's host can do this.")

    def _invite(self, form: _Form) -> None:
        self._check_host()
        if not form.name.strip():
            raise ValueError("Write your friend's name.")
        source = [f"--source={form.source.strip()}"] * bool(form.source.strip())
        self._jobs.start("invite", ["ticket", self._folder.parent.name, f"--name={form.name.strip()}", *source])

    def _train(self, form: _Form) -> None:
        settings = form.settings.split()
        if wrong := [one for one in settings if not _SETTING.fullmatch(one)]:
            raise ValueError(
                f"The page takes only numbers for train and optimizer, such as optimizer.lr=2e-4, and not "
                f"{wrong[0][:60]}. `tessera host --continue` takes all settings."
            )
        if steps := form.steps.strip():
            if not re.fullmatch("auto|[1-9][0-9]*", steps):
                raise ValueError("The steps have to be a whole number above 0, or auto.")
            settings.append(f"train.steps={steps}")
        club = ClubFolder.at(self._folder)
        objective = objective_for_new_files(club) if club is not None else []
        self._change_version("--continue", *[f"--from={form.version}"] * bool(form.version), *objective, *settings)

    def _change_version(self, *asked: str) -> None:
        """A command that would be refused has to leave the running one alone, so it is checked first."""
        hand_over = self._checked_hand_over()
        arguments = self._host_command(*asked)
        self._jobs.start("version", [*arguments, "--check"], partial(hand_over, arguments))

    def _cancel_version(self) -> None:
        """While the members are gathered, only this process knows of the version. A check would find no change."""
        self._checked_hand_over()(self._host_command("--abandon"))

    def _checked_hand_over(self) -> HandOver:
        self._check_host()
        if self._hand_over is None:
            raise ValueError("A program has started this host, and only that program can choose its versions.")
        return self._hand_over

    def _host_command(self, *asked: str) -> list[str]:
        return ["host", f"--name={self._folder.name}", f"run_id={self._folder.parent.name}", *self._settings, *asked]

    # Everybody

    def _backup(self, form: _Form) -> None:
        """A backup has the text of added files as it is, so it must not become a file that programs read."""
        if not (path := _at_home(form.path)).endswith(".backup"):
            raise ValueError("Let the file's name end in .backup.")
        self._jobs.start("backup", ["backup", path])

    def _export(self, form: _Form) -> None:
        self._jobs.start("export", ["export", self._club, _at_home(form.path), f"--version={max(1, form.version)}"])

    def _withdraw_export(self, form: _Form) -> None:
        if (job := self._jobs.find("export")) is None:
            raise ValueError("You have not asked for an export here.")
        self._stop("export", form)
        self._jobs.start("export", ["export", self._club, "--withdraw", job.arguments[-1]])

    async def _check_file(self, request: web.Request) -> web.Response:
        """Take a file from the browser, and show what the club would get of it."""
        check_runs_commands(request)
        name = request.query.get("name", "")
        if name in ("", ".", "..") or "/" in name or not name.isprintable():
            raise ValueError("Choose a file with a plain name.")
        flags = [f"--{one}={value}" for one in ("field", "encoding") if (value := request.query.get(one, "").strip())]
        async with self._busy:
            await asyncio.to_thread(self._close, "file", _Form())
            try:
                await self._receive(request, self._upload / name)
            except BaseException:
                self._delete_upload()
                raise
            arguments = ["contribute", str(self._upload / name), f"--club={self._club}", *flags, DRY_RUN]
            await asyncio.shield(asyncio.to_thread(self._jobs.start, "file", arguments))
        return web.json_response({})

    async def _receive(self, request: web.Request, path: Path) -> None:
        self._jobs.folder.mkdir(mode=0o700, exist_ok=True)
        path.parent.mkdir()
        room = free_bytes(path.parent) // 2  # the club's checkpoints need the disk, too
        with path.open("wb") as file:
            while True:
                try:
                    piece = await asyncio.wait_for(request.content.readany(), UPLOAD_PAUSE_S)
                except TimeoutError:
                    raise ValueError(f"The browser has stopped sending {path.name}. Try again.") from None
                if not piece:
                    return
                if max(file.tell() + len(piece), request.content_length or 0) > room:
                    raise ValueError(f"{path.name} is larger than the {size(room)} that this disk can spare.")
                await asyncio.to_thread(file.write, piece)

    def _send_file(self, form: _Form) -> None:
        job = self._jobs.find("file")
        if job is None or job.arguments[-1] != DRY_RUN or job.code:
            raise ValueError("No checked file waits to be sent. Choose one first.")
        self._jobs.start("file", job.arguments[:-1], self._delete_upload)

    def _delete_upload(self) -> None:
        shutil.rmtree(self._upload, ignore_errors=True)


def _has_open_request() -> bool:
    """Whether there is an export to take back. One that the trustees have refused has ended by itself."""
    try:
        return bool(pending_requests())
    except ValueError, OSError:  # taking it back says what is wrong
        return True


def _at_home(path: str) -> str:
    """A page has no working directory, so a relative path begins at her home."""
    if not (path := path.strip()) or not path.isprintable() or "://" in path:
        raise ValueError("Write where on this machine it is to be stored.")
    return str(
        Path.home() / path.removeprefix("~").lstrip("/") if path.partition("/")[0] == "~" else Path.home() / path
    )
