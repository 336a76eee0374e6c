"""What S3 needs beyond a URL: the place of the service, and options for services other than Amazon's."""

from __future__ import annotations

import contextlib
import os
import re
import threading
from dataclasses import dataclass
from typing import Any

SCHEMES = ("s3://", "s3a://")
_ENDPOINT = re.compile(r"https?://[\w.:\[\]-]{1,260}(/[\w./-]{0,200})?", re.ASCII)
"""The pattern of an endpoint. It has no room for a user, a password or a query."""
_REGION = re.compile(r"[\w-]{1,64}", re.ASCII)
_CHECKSUMS = "request_checksum_calculation"


@dataclass(frozen=True)
class S3Service:
    """Where `s3://` URLs lead. Empty values stand for Amazon and its default region."""

    endpoint: str = ""
    region: str = ""

    @staticmethod
    def configured() -> S3Service:
        """Return what this machine's variables and configuration files say. This makes no request."""
        import fsspec

        try:
            from botocore.configprovider import ConfiguredEndpointProvider
            from botocore.exceptions import BotoCoreError
            from botocore.session import Session
        except ImportError:
            return S3Service()
        options = fsspec.config.conf.get("s3", {})
        options = options | options.get("client_kwargs", {})
        endpoint = options.get("endpoint_url")
        region = options.get("region_name")
        session = Session(include_builtin_handlers=False, profile=options.get("profile"))
        with contextlib.suppress(BotoCoreError):  # the first request reports a wrong profile
            region = region or session.get_config_variable("region")
            if not endpoint and not session.get_config_variable("ignore_configured_endpoint_urls"):
                endpoint = ConfiguredEndpointProvider(session.full_config, session.get_scoped_config(), "s3").provide()
        return S3Service(endpoint or "", region or "")

    def shareable(self) -> S3Service:
        """Return this service without any value that is not a plain address or name."""
        endpoint = self.endpoint if _ENDPOINT.fullmatch(self.endpoint) else ""
        return S3Service(endpoint, self.region if _REGION.fullmatch(self.region) else "")

    def adopt(self) -> None:
        """Let this process and its children use the service, unless this machine has named an endpoint itself."""
        named = self.shareable()
        if named == S3Service() or (own := S3Service.configured()).endpoint not in ("", named.endpoint):
            return
        if named.endpoint:
            os.environ.setdefault("AWS_ENDPOINT_URL_S3", named.endpoint)
        if named.region and (not own.region or named.endpoint != own.endpoint):
            os.environ["AWS_DEFAULT_REGION"] = named.region


def client_options() -> dict[str, Any]:
    """Return the arguments for s3fs. Several services refuse the checksums that botocore adds since version 1.36."""
    import fsspec

    endpoint = S3Service.configured().endpoint
    if not endpoint or ".amazonaws.com" in endpoint:  # Amazon's Object Lock needs those checksums
        return {}
    from botocore.config import Config

    config = dict(fsspec.config.conf.get("s3", {}).get("config_kwargs", {}))
    if _CHECKSUMS in Config.OPTION_DEFAULTS:
        config.setdefault(_CHECKSUMS, os.environ.get(f"AWS_{_CHECKSUMS.upper()}", "when_required"))
    return {"endpoint_url": endpoint, "config_kwargs": config}


# Lets a process that runs for months use a renewed S3 key. botocore reads its files once for each client.

KEY_FILES = {"AWS_SHARED_CREDENTIALS_FILE": "~/.aws/credentials", "AWS_CONFIG_FILE": "~/.aws/config"}
"""The variable that names each file, and its usual place."""
REFUSED_KEY = ("ExpiredToken", "InvalidAccessKeyId", "InvalidToken", "SignatureDoesNotMatch", "TokenRefreshRequired")
"""The codes with which S3 refuses a key itself, and not what it may do."""
_READ_AT = "tessera_key_files"
"""The attribute of a file system that has the versions of the files from which its client was made."""
_RENEWING = threading.Lock()


def renew_key(fs: Any) -> bool:
    """Give an S3 file system a new client if the files with its key have changed; return whether it has got one.

    Call it before the first request, too. Raises what botocore raises for files that it cannot use.
    """
    if getattr(fs, "anon", True):
        return False
    versions = [_version(os.environ.get(variable, usual)) for variable, usual in KEY_FILES.items()]
    with _RENEWING:
        is_stale = getattr(fs, _READ_AT, versions) != versions
        if is_stale:
            fs.session = None  # it has the old key
            fs.connect(refresh=True)
        setattr(fs, _READ_AT, versions)
    return is_stale


def is_refused_key(error: BaseException) -> bool:
    """Whether an error of s3fs may end when the key is renewed. The answer to a HEAD request names no cause."""
    return error_code(error) in (*REFUSED_KEY, "403")


def error_code(error: BaseException) -> str:
    """Return the service's code behind an error of s3fs; empty if the service has not answered."""
    response = getattr(error.__cause__, "response", None)
    return str(response.get("Error", {}).get("Code", "")) if isinstance(response, dict) else ""


def _version(path: str) -> tuple[int, ...]:
    try:
        found = os.stat(os.path.expanduser(path))
    except OSError:
        return ()
    return found.st_ino, found.st_mtime_ns, found.st_size
