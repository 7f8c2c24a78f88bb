"""A process in verify's view reads the user's files, and cannot change them."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from torchft_plus.tools.verify import isolation

NOBODY = 65534
SCRIPT = """
import ctypes, os, shutil, sys
from pathlib import Path
from torchft_plus.tools.verify import isolation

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

        environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[4])}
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


ON_UNKNOWN_TYPE = """
import errno, os, sys
from pathlib import Path
from torchft_plus.tools.verify import isolation

top, layers = Path(sys.argv[1]), Path(sys.argv[2])
isolation._unshare()
isolation._mount("none", top / "cluster", "ramfs")
work = top / "cluster/user/project"
for name in ("data/rows", "earlier/model.pt", "train.py"):
    (work / name).parent.mkdir(parents=True, exist_ok=True)
    (work / name).write_text("real")
os.chdir(work)
mount = isolation._mount

def refuse_unknown_layers(source, target, kind="", flags=0, options=""):
    for option in options.split(","):
        if option.startswith(("lowerdir", "upperdir")):
            assert os.stat(option.partition("=")[2]).st_dev != os.stat(work).st_dev, f"an overlay for {target}"
    mount(source, target, kind, flags, options)

isolation._mount = refuse_unknown_layers
isolation.enter(layers, top / "run", [work / "earlier"], [work])
assert Path("data/rows").read_text() == "real" and os.listdir("earlier") == []
Path("out").mkdir()
for name in ("out/model.pt", "earlier/model.pt"):
    Path(name).write_text("new")
try:
    Path("train.py").write_text("new")
except OSError as error:
    print(errno.errorcode[error.errno])
"""


def test_a_file_system_of_an_unknown_type_is_never_a_layer_but_takes_new_outputs(tmp_path):
    def enter(layers):
        command = [sys.executable, "-c", ON_UNKNOWN_TYPE, tmp_path, layers]
        environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[4])}
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)

    for name in ("cluster", "run"):
        (tmp_path / name).mkdir()
    ended = enter(tmp_path / "layers")
    assert ended.stdout == "EROFS\n", ended.stderr
    written = {
        path.relative_to(tmp_path / "cluster/user/project")
        for path, _ in isolation.written(tmp_path / "layers")
    }
    isolation.remove(tmp_path / "layers")
    assert written == {Path("out/model.pt"), Path("earlier/model.pt")}
    assert (
        "of type ramfs, which is not known to support overlays" in enter(tmp_path / "cluster/layers").stderr
    )
