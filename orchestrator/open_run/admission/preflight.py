"""Checks what a stranger would meet, and tells the lab before it publishes its line. Each check returns sentences."""

from __future__ import annotations

import contextlib
import ipaddress
import re
import socket
from collections.abc import Iterable, Sequence
from http.client import HTTPException
from urllib.error import HTTPError
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

from actors.interface.listen_address import AUTO
from actors.transport.connections.address import on_loopback, split_address, split_optional_port
from actors.transport.connections.sockets import lan_host
from checkpoint.format.errors import StoreError
from checkpoint.storage.retry import RetryPolicy
from checkpoint.storage.s3 import SCHEMES, S3Service
from checkpoint.storage.store import Store
from orchestrator.config.public import PublicConfig
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.corpus.selection import SHARDS_MANIFEST
from orchestrator.environment.installation.versions import VERSION
from orchestrator.environment.output.plain_names import visible
from orchestrator.environment.output.shareable import shareable
from orchestrator.open_run.public_page.folder import INDEX, UPDATED, ForeignPageError, PageFolder, readers_url
from orchestrator.open_run.public_page.health import read_summary
from orchestrator.open_run.public_page.offered_wheel import NO_INSTALL, OWN_CODE, WITHHELD, offered_wheel
from orchestrator.tickets.site_tickets import checked_roster

TIMEOUT_S = 5.0
MAX_PAGE_BYTES = 1 << 16
"""The marks of a run's page are within this many bytes of its beginning."""
LOCAL_ENDINGS = (".local", ".localdomain", ".lan", ".internal", ".home.arpa", ".svc")


def is_private(host: str) -> bool:
    """Whether an address or a name has no meaning on the internet. No name is looked up."""
    try:
        return not ipaddress.ip_address(host).is_global
    except ValueError:
        name = host.lower().removesuffix(".")
        return "." not in name or name.endswith(LOCAL_ENDINGS)


def door_warnings(doors: Sequence[str]) -> list[str]:
    """Check the addresses in a line."""
    if all(map(on_loopback, doors)):
        return ["The line works only on this machine. For the internet, start the run with mesh.profile=wan."]
    if private := [door for door in doors if is_private(split_address(door)[0])]:
        return [
            f"Strangers cannot reach the private address {', '.join(private)}. Forward the ports, and start the run "
            "with the public address in public.doors and mesh.advertise. Several machines need `tessera invite`."
        ]
    return []


def founder_warnings(config: RunConfig, doors: Sequence[str]) -> list[str]:
    """Check the addresses that the tickets of a public door will name."""
    if door_warnings(doors):
        return []
    if not config.site.starts_all:
        hosts = [split_address(member.address)[0] for member in checked_roster(config).members]
    else:
        named = next((text for text in (config.mesh.advertise, config.mesh.listen) if text != AUTO), "0.0.0.0")
        host = split_optional_port(named)[0]
        hosts = [(lan_host() or "127.0.0.1") if host in ("0.0.0.0", "::") else host]
    if not all(map(is_private, hosts)):
        return []
    return [
        f"The admission server is public, but the founders have the private address {hosts[0]}, so contributors "
        "may not reach them. Forward their ports, and name the public address in mesh.advertise or in the invitation."
    ]


def data_warnings(config: RunConfig) -> list[str]:
    """Read the manifest of each remote source without credentials."""
    sources = [source.source for source, _ in config.data.sources()] + [config.data.validation]
    return [warning for source in dict.fromkeys(sources) if (warning := source_warning(source))]


def source_warning(source: str) -> str:
    """Return why strangers cannot read a source that the founders can; empty if they can, or are not meant to."""
    if "://" not in source or source.startswith("file://") or shareable(source) != source:
        return ""
    advice = "They would compute without data, and founders would send all samples"
    try:
        folder = source.removesuffix(f"/{SHARDS_MANIFEST}")
        Store.open(folder, RetryPolicy(max_attempts=2), anonymous=True).fetch(SHARDS_MANIFEST, 0, 1)
    except FileNotFoundError:  # these are no shards, so only founders read them
        return ""
    except StoreError as error:
        return (
            f"Contributors cannot read {source} without credentials ({str(error).rstrip('.')}). {advice}. Make it "
            "public, or name its public https:// URL as the source."
        )
    endpoint = S3Service.configured().endpoint if source.startswith(SCHEMES) else source
    host = urlsplit(endpoint).hostname or ""
    if endpoint.startswith("http") and is_private(host):
        return f"Contributors cannot reach {host}, which has {source}. {advice}."
    return ""


def page_warnings(config: RunConfig) -> list[str]:
    """Check the settings of the page. Raises ConfigError if it would replace somebody's files."""
    public = config.public
    check_public_url(public)
    if not public.page:
        return []
    try:
        PageFolder(public.page).check_not_foreign()
    except ForeignPageError as error:
        raise ConfigError(f"public.page={public.page}: {error}.") from None
    except StoreError:  # the publisher reports that, and tries again
        pass
    warnings = _install_warnings(public.install)
    url = readers_url(public.page, public.url)
    if not url:
        warnings.append("Set public.url to the address of the page: contributors and previews of its link need it.")
    elif is_private(urlsplit(url).hostname or ""):
        warnings.append(f"Strangers cannot reach the page at {url}. Name its public address in public.url.")
    return warnings


def _install_warnings(source: str) -> list[str]:
    if source in ("", OWN_CODE):
        return [] if source or offered_wheel(source) else [WITHHELD]
    remedy = f"With public.install={OWN_CODE}, the page offers the Tessera that runs here."
    path = urlsplit(source).path
    if source == NO_INSTALL:
        return [f"The page has no way to install Tessera, and `pip install tessera` is another program. {remedy}"]
    if path.endswith(".whl") and f"-{VERSION}-" not in path.rpartition("/")[2]:
        return [f"public.install is no wheel of Tessera {VERSION}, so the run may refuse those who use it. {remedy}"]
    if not path.endswith(".whl") and "@" not in path:
        return [f"public.install names no @tag or commit, so it may give a release that the run refuses. {remedy}"]
    return []


def site_warnings(url: str, *, is_written: bool, run_id: str = "") -> list[str]:
    """Open the page's URL as a stranger's browser does. `is_written`: the page should be there by now."""
    if not url:
        return []
    try:
        with urlopen(Request(url, headers={"User-Agent": f"tessera/{VERSION}"}), timeout=TIMEOUT_S) as answer:
            content = answer.read(MAX_PAGE_BYTES)
    except (OSError, ValueError, HTTPException) as error:
        if isinstance(error, HTTPError):
            error.close()
        advice = f"Make it public, or name its address in public.url, which may need /{INDEX} at its end"
        return [f"Strangers cannot read the page at {url} ({error}). {advice}."] if is_written else []
    is_listing = not is_written and re.search(rb"<title>(Index of|Directory listing)|<ListBucketResult", content)
    advice = "Name the address of public.page in public.url."
    if UPDATED.encode() not in content:
        return [] if is_listing else [f"{url} shows something else than the run's page. {advice}"]
    with contextlib.suppress(OSError, ValueError):
        if run_id and (shown := read_summary(url).run_id) != run_id:
            return [f"{url} shows the page of the run {visible(shown)}. {advice}"]
    return []


def is_listening(addresses: Iterable[str]) -> bool:
    """Whether anything accepts connections at one of these addresses."""
    for address in addresses:
        try:
            connection = socket.create_connection(split_address(address), TIMEOUT_S)
        except OSError, ValueError:
            continue
        with connection, contextlib.suppress(OSError):  # a door hangs up on an empty request
            connection.shutdown(socket.SHUT_WR)
            connection.recv(1)
        return True
    return False


def check_public_url(public: PublicConfig) -> None:
    """Raise ConfigError if strangers could not be sent to `public.url`."""
    parts = urlsplit(public.url)
    if public.url and not (re.fullmatch(r"https?://[^\s'\"<>@?#]+", public.url) and parts.hostname):
        raise ConfigError("public.url must be an https:// or http:// URL without credentials, spaces or a query.")
