"""A user's script opens what it pickled under an earlier release, without importing anything of ours first."""

import pickle
import subprocess
import sys
from importlib.machinery import PathFinder
from pathlib import Path

import pytest
from stored_state import unpack
from support.releases import ROOT

from lighthouse.migrations import pickles as of_lighthouse
from torchft_plus.migrations import pickles as of_trainers

PATHS = {**of_lighthouse.STORED_PATHS, **of_trainers.STORED_PATHS}


@pytest.mark.parametrize("path", PATHS)
def test_a_stand_in_has_its_classes_and_hides_no_module(path):
    for name, home in PATHS[path].items():
        found = pickle.loads(f"c{path}\n{name}\n.".encode())
        assert (found.__module__, found.__name__) == (home, name)
    parent = path.rpartition(".")[0]
    assert PathFinder.find_spec(path, [str(ROOT.joinpath(*parent.split(".")))]) is None
    assert not hasattr(sys.modules[path], "Manager")


def test_a_new_process_opens_them(tmp_path):
    step = unpack(Path(__file__).with_name("fixtures") / "5e2441e/loops.tar.xz", tmp_path)["head"][0]
    code = (
        "import pickle\n"
        "print(pickle.load(open('head.pickle', 'rb')).step)\n"
        "print(pickle.loads(b'ctorchft_plus.launch.verdict\\nVerdict\\n.').__name__)"
    )
    output = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, text=True, timeout=60)
    assert output.split() == [str(step), "Verdict"]
