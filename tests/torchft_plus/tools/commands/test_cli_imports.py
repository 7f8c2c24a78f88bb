"""A command starts quickly because it imports only what it uses."""

import subprocess
import sys
from pathlib import Path

import pytest

DAEMON = "lighthouse.server.daemon"
LAUNCHER = "torchft_plus.core.launch.supervisor"


@pytest.mark.parametrize(
    ("words", "unused"),
    [
        ("--help", {"pydantic", DAEMON}),
        ("check configs/plain_pytorch.toml", {DAEMON, LAUNCHER, "rich"}),
    ],
    ids=["help", "check"],
)
def test_a_command_does_not_import_what_it_does_not_use(words: str, unused: set[str]) -> None:
    code = "import sys, torchft_plus.cli; assert not torchft_plus.cli.main(); print(*sys.modules)"
    command = [sys.executable, "-c", code, *words.split()]
    imported = subprocess.check_output(command, cwd=Path(__file__).parents[4], text=True).splitlines()[-1]
    assert not unused & set(imported.split())
