"""Folders that may be fsspec URLs. Nothing here contacts the storage."""

from __future__ import annotations

import os
import re
from urllib.parse import unquote

S3 = ("s3", "s3a")
PACKAGES = dict.fromkeys(S3, '"torchft-plus[s3]"') | {
    "gs": "gcsfs",
    "gcs": "gcsfs",
    "abfs": "adlfs",
    "az": "adlfs",
}
"""The protocols of object stores, and what to install for each."""
_URL = re.compile(r"([a-zA-Z][\w+.-]*::)*[a-zA-Z][\w+.-]*://")
_LOCAL = re.compile(r"(file|local)://(localhost(?=/))?")


def local_path(location: str) -> str | None:
    """Return the path that ``location`` names, or None if it is a URL other than ``file://``."""
    if match := _LOCAL.match(location):
        location = unquote(location[match.end() :])
    elif _URL.match(location):
        return None
    # A folder that is really named ~ may hold checkpoints.
    is_in_home = location.startswith("~") and not os.path.exists(location)
    return os.path.expanduser(location) if is_in_home else location


def protocol_problem(url: str) -> str | None:
    """Return why fsspec cannot open ``url``, to follow the setting's name, or None if it can."""
    import fsspec  # torch depends on it.

    for protocol in url.partition("://")[0].split("::"):
        try:
            fsspec.get_filesystem_class(protocol)
        except ValueError:
            return f"has the unknown protocol {protocol!r}: give a path, or a URL such as s3://bucket/run"
        except ImportError as error:
            advice = f"pip install {PACKAGES[protocol]}" if protocol in PACKAGES else str(error)
            return f"starts with {protocol}://, but the library for that is missing: {advice}"
    return None


def without_password(location: str) -> str:
    """Return ``location`` for logs, without the password that a URL may have."""
    return re.sub(r"(://[^/:@]*):[^/]*@", r"\1@", location)
