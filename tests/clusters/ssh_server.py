"""The commands for a real sshd and its client, which use only a key that is made for the test."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path

from support import offline


class Ssh:
    def __init__(self, folder: Path) -> None:
        self.key = str(folder / "ssh-key")
        subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", self.key], check=True, timeout=60)
        options = ("IdentitiesOnly=yes", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null")
        self.client = ["ssh", "-F/dev/null", "-i", self.key, *(f"-o{option}" for option in options)]

    def server(self, address: str, variables: Mapping[str, str]) -> list[str]:
        """Return the command of a server whose sessions get ``variables``."""
        program = shutil.which("sshd")
        assert program, "install Debian's openssh-server"
        Path("/run/sshd").mkdir(exist_ok=True)
        variables = offline.SWITCHES | dict(variables)
        options = (
            f"ListenAddress={address}",
            f"AuthorizedKeysFile={self.key}.pub",
            "StrictModes=no",
            "PidFile=none",
            "SetEnv=" + " ".join(f'"{name}={value}"' for name, value in variables.items()),
        )
        return [program, "-De", "-f/dev/null", "-h", self.key, *(f"-o{option}" for option in options)]
