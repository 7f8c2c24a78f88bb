"""``uv_like_pip.py ARGUMENT...`` runs ``uv pip install`` with the indexes and certificates that pip is configured for.

uv reads neither pip's files nor its variables, so it would ignore a site's mirror and download from PyPI.
"""

from __future__ import annotations

import ast
import os
import subprocess
import sys
from pathlib import Path

_SECTIONS = ("global", "install", ":env:")
"""A later section overrides an earlier one."""
_VARIABLES = {
    "index-url": "UV_INDEX_URL",
    "extra-index-url": "UV_EXTRA_INDEX_URL",
    "trusted-host": "UV_INSECURE_HOST",
    "cert": "SSL_CERT_FILE",
    "client-cert": "SSL_CLIENT_CERT",
    "proxy": "ALL_PROXY",
}
"""Variables keep an index's password out of the list of processes."""


def read_settings(listing: str) -> dict[str, str]:
    """Return the settings of ``pip install``, given the output of ``pip config list``."""
    entries = dict(line.split("=", 1) for line in listing.splitlines())
    settings = {}
    for section in _SECTIONS:
        for name, value in entries.items():
            if name.startswith(f"{section}."):
                settings[name.removeprefix(f"{section}.")] = " ".join(ast.literal_eval(value).split())
    return settings


def variables_for(settings: dict[str, str]) -> dict[str, str]:
    variables = {variable: settings[name] for name, variable in _VARIABLES.items() if settings.get(name)}
    if links := settings.get("find-links"):
        variables["UV_FIND_LINKS"] = ",".join(links.split())
    # Like pip, choose among the versions of all indexes.
    variables["UV_INDEX_STRATEGY"] = "unsafe-best-match"
    # A mirror may take minutes to fetch a wheel of torch before it answers.
    variables["UV_HTTP_TIMEOUT"] = "600"
    return variables


def main(arguments: list[str]) -> None:
    listing = subprocess.check_output([sys.executable, "-m", "pip", "config", "list"], text=True, timeout=300)
    settings = read_settings(listing)
    uv = Path(sys.executable).with_name("uv")
    command = [uv, "pip", "install", "--quiet", *arguments]
    if settings.get("no-index", "").lower() in ("1", "true", "yes", "on"):
        command.append("--no-index")
    os.execve(uv, command, variables_for(settings) | dict(os.environ))


if __name__ == "__main__":
    main(sys.argv[1:])
