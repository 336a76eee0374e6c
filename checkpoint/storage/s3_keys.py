"""Lets a process that runs for months use a renewed S3 key. botocore reads its files once for each client.

So `Store` calls `renew_key` before each request, which makes a new client if the credential files have changed.
"""

from __future__ import annotations

import os
import threading
from typing import Any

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
    """Return values that change when a file is rewritten or replaced; empty if it cannot be found."""
    try:
        status = os.stat(os.path.expanduser(path))
    except OSError:
        return ()
    return status.st_ino, status.st_mtime_ns, status.st_size
