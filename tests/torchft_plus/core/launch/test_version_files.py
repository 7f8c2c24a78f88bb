"""A version's command behaves as the stock command did when the version was made, whatever is edited afterwards."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.overrides import as_toml
from torchft_plus.core.config.run_file import NO_FILE
from torchft_plus.core.launch.host.rank_environment import common_environment, with_own_python
from torchft_plus.core.launch.updates import project_files, versions

MAIN = """\
import importlib.util, inspect, multiprocessing, os, pickle, subprocess, sys, tomllib
from pathlib import Path

HERE = Path(__file__).parent
sys.path.append(str(HERE.parent))

def in_child():
    print("old child", Path("conf/train.yaml").read_text(), flush=True)

def main():
    import mylib.deep.loss
    from src.model import loss
    print("old script", __name__, __file__, sys.argv, __spec__ and __spec__.name)
    print(mylib.deep.loss.VALUE, mylib.__file__, loss.VALUE, inspect.getsource(loss), inspect.getfile(loss.get))
    for path in ("conf/train.yaml", HERE / "beside.json", HERE / "../conf/a/b/c.ini", "linked/x.gin", sys.argv[1][2:]):
        with open(path) as file:
            print(file.name, file.read())
    spec = importlib.util.spec_from_file_location("recipe", "conf/recipe.py")
    spec.loader.exec_module(recipe := importlib.util.module_from_spec(spec))
    print(recipe.VALUE, tomllib.load(open(b"pyproject.toml", "rb")), pickle.loads(pickle.dumps(open)) is open, flush=True)
    subprocess.run([sys.executable, "scripts/tool.py"], check=True)
    (child := multiprocessing.get_context("spawn").Process(target=in_child)).start()
    child.join()
    (HERE / "checkpoints").mkdir()
    (HERE / "checkpoints/step").write_text("1")

if __name__ == "__main__":
    main()
"""
PROJECT = {
    "pyproject.toml": 'name = "old"',
    "scripts/train.py": MAIN,
    "scripts/tool.py": "import os, sys; print('old tool', sys.path[0], os.path.abspath(__file__))",
    "scripts/beside.json": '"old"',
    "mylib/__init__.py": "",
    "mylib/deep/loss.py": "VALUE = 'old'",
    "src/model/loss.py": "VALUE = 'old'\ndef get(): pass\n",
    "conf/train.yaml": "old",
    "conf/a/b/c.ini": "old",
    "conf/recipe.py": "VALUE = 'old'",
    "../shared/x.gin": "old",
    "../outside.yaml": "old",
    "../bin/tool": f"#!{sys.executable}\nfrom scripts.train import main\nif __name__ == '__main__': main()",
}


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (folder := tmp_path / "project").mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    return folder


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def run_with(command: list[str], *arguments: str) -> RunFile:
    return RunFile.load(NO_FILE, [f"--launch.command={as_toml(command)}", *arguments])


def make(number: int, run: RunFile) -> RunFile:
    versions.create(folder := Path("run/versions").absolute(), number, run)
    return versions.run_of(folder, number, run)


def output_of(run: RunFile) -> str:
    command, environment = with_own_python(run.launch.command), common_environment(os.environ, run)
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.variants(ci=1)
@pytest.mark.slow
@pytest.mark.parametrize("form", ["script", "module", "patched console script"])
def test_a_version_prints_what_the_stock_command_did_before_the_edits(project: Path, form: str) -> None:
    write(PROJECT)
    Path("linked").symlink_to("../shared")
    Path("../bin/tool").chmod(0o755)
    words = {"script": ["python", f"{project}/scripts/train.py"], "module": ["python", "-m", "scripts.train"]}
    keys = [f"--launch.env.PATH={project.parent}/bin", f"--launch.env.PYTHONPATH={project}"] * (
        "console" in form
    )
    keys += ["--launch.patch_trainers=true"] * ("patched" in form)
    stock = run_with([*words.get(form, ["tool"]), "c=../outside.yaml"], *keys)
    expected, first = output_of(stock), make(1, stock)
    assert "old child old" in expected and "old tool" in expected

    def check(run: RunFile, text: str) -> None:
        shutil.rmtree("scripts/checkpoints")  # Each run must have written it into the project.
        assert output_of(run) == text

    write({name: text.replace("old", "newer") for name, text in PROJECT.items()})
    second = make(2, stock)
    check(stock, expected.replace("old", "newer"))
    for folder in ("mylib", "conf"):
        shutil.rmtree(folder)
    write({"src/model/loss/__init__.py": "VALUE = 'a package'"})
    if form != "script":
        Path("scripts/train.py").unlink()
    (project / "conf/a").mkdir(parents=True)
    check(first, expected)
    check(second, expected.replace("old", "newer"))


@pytest.mark.parametrize(
    "change",
    [
        "Path('out/state.json').write_text('new')",
        "Path('out/next').write_text('new'); os.replace('out/next', 'out/state.json')",
        "os.remove('out/state.json'); os.system('printf new > out/state.json')",
        "shutil.rmtree('out'); os.system('mkdir out; printf new > out/state.json')",
        "os.system('rm out/*; mkdir staged; printf new > staged/state.json'); os.rename('staged', 'out')",
    ],
)
def test_what_the_run_writes_is_not_frozen_in_any_version(project: Path, change: str) -> None:
    reading = "print(open('out/state.json').read(), open('state.json').read())"
    write({"train.py": f"import os, shutil\nfrom pathlib import Path\n{change}", "state.json": "kept"})
    writer = make(1, run_with(["python", "train.py"]))
    write({"train.py": reading, "out/state.json": "old"})
    reader = make(2, run_with(["python", "train.py"]))
    write({"state.json": "edited"})
    output_of(writer)
    assert output_of(reader) == "new kept\n"


def test_data_weights_and_environments_are_not_copied(project: Path) -> None:
    kept = ["train.py", "conf/a.yaml", "model/hparams.yaml", "private/key.json"]
    others = [
        "rows.txt",
        "model/config.json",
        "model/model.safetensors",
        "env/pyvenv.cfg",
        "env/a.py",
        ".git/a.py",
    ]
    others += [f"samples/{number}.json" for number in range(project_files.MOST_ENTRIES + 1)]
    write(dict.fromkeys(kept + others, "") | {"large.json": " " * (project_files.MOST_BYTES + 1)})
    Path("conf/loop").symlink_to(project)
    Path("private").chmod(0o700)
    for number in (1, 2):
        make(number, run_with(["python", "train.py"]))
    copies = Path(f"run/versions/2/files{project}")
    assert {str(path.relative_to(copies)) for path in copies.rglob("*") if path.is_file()} == set(kept)
    assert (copies / "private").stat().st_mode & 0o777 == 0o700


def test_a_script_outside_the_working_directory_brings_its_project(project: Path) -> None:
    script = "import os, sys; sys.path.append(os.path.dirname(sys.path[0])); import mylib"
    write({"../other/setup.py": "", "../other/scripts/train.py": script, "../other/mylib.py": "print('old')"})
    run = make(1, run_with(["python", "../other/scripts/train.py"]))
    shutil.rmtree("../other")
    assert output_of(run) == "old\n"


@pytest.mark.parametrize("option", ["-I", "-E", "-S"])
def test_a_script_that_ignores_the_environment_reads_the_copy_too(project: Path, option: str) -> None:
    write({"alone.py": "import sys; print(__name__, sys.argv[1:], open('conf/train.yaml').read())"})
    write({"conf/train.yaml": "old"})
    run = make(1, run_with(["python", option, "alone.py", "word"]))
    write({"alone.py": "print('new')", "conf/train.yaml": "new"})
    assert output_of(run) == "__main__ ['word'] old\n"


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (["bash", "train.sh"], "needs a command of the form"),
        (["python", "-c", "pass"], "needs a command of the form"),
        (["python", "-I", "-m", "train"], "which -I turns off"),
    ],
)
def test_a_command_that_would_not_read_the_copy_is_refused(
    project: Path, command: list[str], message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        make(1, run_with(command))


def test_a_host_that_lacks_the_version_says_so(project: Path) -> None:
    with pytest.raises(ConfigError, match="share the run folder"):
        versions.run_of(project, 2, run_with(["python", "train.py"]))


def test_a_script_that_polls_a_copied_file_is_told_once_that_an_edit_is_hidden(project):
    read = "print(open('control.json').read())\n"
    edit = "import os; os.system('echo new >control.json; touch -d tomorrow control.json')\n"
    write({"control.json": "old", "train.py": 2 * read + edit + 2 * read})
    run = make(1, run_with(["python", "train.py"]))
    done = subprocess.run(
        with_own_python(run.launch.command),
        env=common_environment(os.environ, run),
        capture_output=True,
        text=True,
        timeout=120,
        check=True,
    )
    assert done.stdout.split() == 4 * ["old"]
    assert done.stderr.count("control.json has been edited") == 1
