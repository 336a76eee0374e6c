"""What S3 needs beyond a URL: the place of the service, and options for services other than Amazon's.

An `s3://` URL does not say which provider has the bucket. `S3Service` reads the endpoint and region from this machine's
configuration, and lets another machine of the run adopt them. It never contains credentials.
"""

from __future__ import annotations

import contextlib
import os
import re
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
        if named == S3Service():
            return
        own = S3Service.configured()
        if own.endpoint not in ("", named.endpoint):
            return
        if named.endpoint:
            os.environ.setdefault("AWS_ENDPOINT_URL_S3", named.endpoint)
        # Take the run's region if this machine has none, or if its own belongs to another endpoint (Amazon's).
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
