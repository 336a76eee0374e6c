"""Gets the files of a model from a local folder or from the Hugging Face Hub. Does not import torch.

A *source* is such a folder, or a name on the Hub. `model_file` is the entry point. It tells a file that the model lacks
from one that cannot be reached, and uses the cache when the network is down. `explained` turns the many errors of the
Hub's client into one sentence with advice.
"""

from __future__ import annotations

import errno
import json
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

from sharding.pretrained.hub_client import client_fault, limit_timeouts, proxy_fault, proxy_variables
from sharding.pretrained.retries import RATE_LIMITED, refusing_server, response_of, retried

CONFIG = "config.json"
HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?", re.ASCII)
_HUB_PAGE = re.compile(
    r"(https?://)?(www\.)?(huggingface|hf)\.co/(?P<name>[\w.-]+(/[\w.-]+)?)(?P<rest>[^?#]*)([?#].*)?", re.ASCII | re.I
)
COMMIT = re.compile(r"[0-9a-f]{40}")
MAX_JSON_BYTES = 32 << 20
"""The most bytes of a config or an index of tensors. Those of real models have less than a tenth of it."""
LISTING_S = 3.0
_unanswered: set[Path] = set()
"""The optional files that this process has asked for without a network. Each attempt takes half a minute."""


class PretrainedError(ValueError):
    """A pretrained model cannot be fetched or used. The message is one sentence for the user."""


def hub_name_in(source: str) -> str:
    """Return the name of the model whose page on the Hub a URL is, or an empty text. Raises PretrainedError."""
    if (page := _HUB_PAGE.fullmatch(source)) is None:
        return ""
    if page["rest"].strip("/") not in ("", "tree/main"):
        raise PretrainedError(
            f"{source} is a page of the Hub. Name the model, {page['name']}, or a folder with its files."
        )
    return page["name"]


def is_folder(source: str) -> bool:
    """Whether a source is a folder of this machine. As in transformers, a folder goes before a name of the Hub."""
    return os.path.isdir(os.path.expanduser(source))


def is_model_source(text: str) -> bool:
    """Whether a text is a folder, or has the form of a name on the Hub and names no file."""
    if is_folder(text):
        return True
    return bool(HUB_NAME.fullmatch(text)) and not text.endswith(".json") and not os.path.exists(text)


def model_file(source: str, revision: str, name: str, *, required: bool = False) -> Path | None:
    """Return a file of a model, after downloading it if necessary; None if the model has no such file.

    Args:
        source: a folder, or a name on the Hub.
        revision: branch, tag or commit on the Hub; empty for `main`. A folder has none.
        name: the file's name.
        required: if False, a file that is not in the cache counts as missing under HF_HUB_OFFLINE, and without a
            network if the model's weights were downloaded. Otherwise it is missing only if the Hub has said so.

    Raises PretrainedError.
    """
    if is_folder(source):
        path = Path(source).expanduser() / name
        return path if path.is_file() else None
    if not HUB_NAME.fullmatch(source):
        if name_on_hub := hub_name_in(source):
            raise PretrainedError(f"{source} is a model's page on the Hub. Write its name: {name_on_hub}")
        raise PretrainedError(f"{source} is neither a folder of this machine nor a name such as owner/model.")
    from huggingface_hub import _CACHED_NO_EXIST, constants, errors, hf_hub_download, try_to_load_from_cache

    limit_timeouts()
    with explained(source, revision):
        known_missing = try_to_load_from_cache(source, name, revision=revision or None) is _CACHED_NO_EXIST
        place = repository_folder(source) / revision / name
        if COMMIT.fullmatch(revision) and (known_missing or (place in _unanswered and not required)):
            return None
        download = partial(hf_hub_download, source, name, revision=revision or None)
        try:
            # A client that cannot be built is like a network that is down: the cache may still have the file.
            return Path(download(local_files_only=True) if client_fault() else retried(download))
        except errors.LocalEntryNotFoundError as error:
            is_cached = any(cached_file(source, revision, known) for known in (CONFIG, "tokenizer.json"))
            answer = error.__cause__  # a mirror's 404 lacks the code by which the Hub tells files from models
            if is_cached and isinstance(answer, errors.HfHubHTTPError) and answer.response.status_code == 404:
                _mark_missing(source, revision, name)
                return None
            has_weights = any(repository_folder(source).glob("*/*/*.safetensors"))
            is_offline = constants.HF_HUB_OFFLINE or (response_of(error) is None and has_weights)
            if required or not (known_missing or (is_offline and is_cached)):
                raise
            if not constants.HF_HUB_OFFLINE:
                _unanswered.add(place)
        except errors.EntryNotFoundError:
            pass
    return None


def _mark_missing(source: str, revision: str, name: str) -> None:
    """Leave the mark in the cache that the Hub's client leaves after a 404 of the Hub itself."""
    if (snapshot := _snapshot(source, revision)) is not None:
        with suppress(OSError):  # the cache may be read-only
            mark = repository_folder(source) / ".no_exist" / snapshot.name / name
            mark.parent.mkdir(parents=True, exist_ok=True)
            mark.touch()


def _snapshot(source: str, revision: str) -> Path | None:
    """Return the cache's folder for a revision, or None if neither its config nor its tokenizer is cached."""
    files = (cached_file(source, revision, name) for name in (CONFIG, "tokenizer.json"))
    return next((path.parent for path in files if path is not None), None)


def folder_names(source: str, revision: str, folder: str) -> list[str]:
    """Return the names of the files in a folder of a model on the Hub, or without an answer those in the cache."""
    from huggingface_hub import constants, get_session
    from huggingface_hub.utils import build_hf_headers

    snapshot = _snapshot(source, revision)
    cached = sorted(path.name for path in snapshot.glob(f"{folder}/*")) if snapshot else []
    url = f"{constants.ENDPOINT}/api/models/{source}/tree/{quote(revision or 'main', safe='')}/{folder}"
    try:  # `list_repo_tree` would repeat the request for a minute
        answer = get_session().get(url, headers=build_hf_headers(), timeout=LISTING_S)
        return [entry["path"].rpartition("/")[2] for entry in answer.raise_for_status().json()]
    except Exception:  # the client passes on the errors of several libraries, without a common one
        return cached


def cached_file(source: str, revision: str, name: str) -> Path | None:
    """Return a file of a model on the Hub if this machine has it already."""
    from huggingface_hub import try_to_load_from_cache

    cached = try_to_load_from_cache(source, name, revision=revision or None)
    return Path(cached) if isinstance(cached, str) else None


def needs_download(source: str, revision: str, name: str) -> bool:
    """Whether a file of a model would come from the Hub."""
    if is_folder(source) or not HUB_NAME.fullmatch(source):
        return False
    with explained(source, revision):
        return cached_file(source, revision, name) is None


def repository_folder(source: str) -> Path:
    """Return the folder of a model in the cache of the Hub's client."""
    from huggingface_hub import constants, file_download

    return Path(constants.HF_HUB_CACHE, file_download.repo_folder_name(repo_id=source, repo_type="model"))


def downloaded_bytes(source: str) -> int:
    """Return how much of a model's weights Tessera has downloaded to this machine."""
    try:
        return sum(512 * path.stat().st_blocks for path in repository_folder(source).glob("ranges/**/*.safetensors"))
    except OSError:  # the cache is being deleted
        return 0


def read_json(path: Path, source: str) -> dict[str, Any]:
    """Return the object in a model's JSON file. Raises PretrainedError."""
    try:
        if path.stat().st_size > MAX_JSON_BYTES:
            raise ValueError(f"it is larger than {MAX_JSON_BYTES >> 20} MiB")
        content = json.loads(path.read_bytes())
        if not isinstance(content, dict):
            raise ValueError("it is no JSON object")
    except (OSError, ValueError, RecursionError) as error:
        raise PretrainedError(f"{path.name} of the model {source} cannot be read: {error}.") from None
    return content


@contextmanager
def explained(source: str, revision: str) -> Iterator[None]:
    """Turn the errors of the Hub's client into a PretrainedError."""
    try:
        yield
    except PretrainedError:
        raise
    except Exception as error:  # the client passes on the errors of several libraries, without a common one
        raise PretrainedError(_sentence(error, source, revision)) from None


def _sentence(error: Exception, source: str, revision: str) -> str:
    """Return the message for an error of the Hub's client: what went wrong, and what the user can do."""
    from huggingface_hub import constants, errors

    login = "log in with `hf auth login` or set HF_TOKEN"
    if isinstance(error, errors.LocalEntryNotFoundError) and isinstance(error.__cause__, errors.HfHubHTTPError):
        error = error.__cause__  # the Hub has answered
    status = error.response.status_code if isinstance(error, errors.HfHubHTTPError) else 0
    if status == RATE_LIMITED:
        return (
            f"The Hub limits this machine's requests for the model {source}: try later, or {login} for a higher limit."
        )
    if server := refusing_server(response_of(error)):
        return (
            f"The Hub has the model {source}, but its download server {server} refuses the files: try later, or check "
            "whether a proxy or a firewall blocks that server."
        )
    if isinstance(error, errors.GatedRepoError):
        return f"The model {source} is gated: accept its terms on its page on the Hub, then {login} on this machine."
    if isinstance(error, errors.RevisionNotFoundError):
        return f"The model {source} has no revision {revision or 'main'}."
    if isinstance(error, errors.RepositoryNotFoundError | errors.HFValidationError) or status in (401, 403, 404):
        return (
            f"{source} is no folder, and the Hub gives no model of this name: check it, or for a private one {login}."
        )
    if getattr(error, "errno", 0) in (errno.ENOSPC, errno.EDQUOT) or "No space left on device" in str(error):
        return (
            f"The disk of {constants.HF_HUB_CACHE} is too full for the model {source}: make room, or set HF_HOME to a "
            "folder on another disk."
        )
    if isinstance(error, PermissionError) or getattr(error, "errno", 0) == errno.EROFS:
        return f"The model {source} cannot be stored in {constants.HF_HUB_CACHE}: set HF_HOME to a writable folder."
    fault = client_fault()
    is_missing = isinstance(error, errors.LocalEntryNotFoundError | errors.OfflineModeIsEnabled)
    if constants.HF_HUB_OFFLINE and (is_missing or fault):
        return f"The model {source} is not in this machine's cache, and HF_HUB_OFFLINE forbids downloading it."
    cause = " ".join(str(error.__cause__ or error).split("\n")[0].split()).rstrip(".")[:200]
    if constants.HF_HUB_OFFLINE:
        return f"The model {source} cannot be read from {constants.HF_HUB_CACHE}: {cause}."
    if fault := fault or ("" if status else proxy_fault()):
        return f"The model {source} cannot be downloaded from the Hub, since {fault}."
    is_cached = cached_file(source, revision, CONFIG) is not None
    remedy = "set HF_HUB_OFFLINE=1 if this machine has all of it" if is_cached else "name a folder that has it"
    suspects = " and ".join(["the network", *(f"the proxy in {name}" for name in proxy_variables())])
    return f"The model {source} cannot be downloaded ({cause}): check {suspects}, or {remedy}."
