"""A process in verify's view reads the user's files, and cannot change them."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from torchft_plus.verify import isolation

NOBODY = 65534
SCRIPT = """
import ctypes, os, shutil, sys
from pathlib import Path
from torchft_plus.verify import isolation

top, user = Path(sys.argv[1]), int(sys.argv[2])
if user != os.geteuid():
    os.setgroups([]), os.setgid(user), os.setuid(user)
    ctypes.CDLL(None).prctl(4, 1, 0, 0, 0)  # Dumpable, as after a login. Otherwise /proc/self belongs to root.
os.chdir(top / "work, dir")
isolation.enter(top / "verify/layers", top / "verify/run", [Path.cwd() / "earlier", top / "verify"], [Path.cwd()])
assert Path("model.pt").read_text() == "real"
assert os.listdir("earlier") == [] and os.listdir(top / "verify") == ["run"]
Path("model.pt").write_text("new")
Path("earlier/model.pt").write_text("new")
with open(top / "elsewhere/log", "a") as log:
    log.write(" and new")
shutil.rmtree("pruned")
Path("link/through").write_text("new")
Path("/dev/shm", top.name).write_text("new")
(top / "verify/run/events").write_text("shared")
"""


def files_in(folder):
    return {
        path: path.read_text() for path in folder.rglob("*") if path.is_file() and "verify" not in path.parts
    }


@pytest.mark.parametrize("user", sorted({os.geteuid(), NOBODY if os.geteuid() == 0 else os.geteuid()}))
def test_writes_and_deletions_stay_in_the_view(user):
    with tempfile.TemporaryDirectory() as name:  # Another user cannot enter tmp_path.
        top = Path(name).resolve()
        work = top / "work, dir"
        for path in (
            "model.pt",
            "earlier/model.pt",
            "pruned/model.pt",
            "../elsewhere/log",
            "../verify/run/old",
        ):
            (work / path).parent.mkdir(parents=True, exist_ok=True)
            (work / path).write_text("real")
        (work / "link").symlink_to(top / "elsewhere")
        for path in (top, *top.rglob("*")) if user != os.geteuid() else ():
            os.chown(path, user, user)
        before = files_in(top)

        environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[3])}
        subprocess.run(
            [sys.executable, "-c", SCRIPT, top, str(user)], env=environment, check=True, timeout=120
        )

        assert {path: stored.read_text() for path, stored in isolation.written(top / "verify/layers")} == {
            work / "model.pt": "new",
            work / "earlier/model.pt": "new",
            top / "elsewhere/log": "real and new",
            top / "elsewhere/through": "new",
        }
        isolation.remove(top / "verify/layers")
        assert files_in(top) == before
        assert sorted(os.listdir(top / "verify")) == ["run"]
        assert (top / "verify/run/events").read_text() == "shared"
        assert not Path("/dev/shm", top.name).exists()
