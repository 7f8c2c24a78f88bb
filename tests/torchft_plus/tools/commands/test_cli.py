from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml
from support.terminal import terminal

import torchft_plus
from lighthouse import cli as lighthouse_cli
from torchft_plus.cli import _commands, main

ROOT = Path(__file__).parents[4]
GOOD = '[fault_tolerance]\nenable = true\n[launch]\nreplicas = 2\ncommand = ["python", "-c", "pass"]\n'


def test_the_command_line_and_the_launcher_do_not_import_torch() -> None:
    code = "import sys, torchft_plus.cli, torchft_plus.tools.runs.run; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], cwd=ROOT, timeout=60).returncode == 0


def test_check_starts_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "run.toml"
    path.write_text(GOOD)
    assert main(["check", str(path), "--launch.replicas", "3"]) == 0
    assert "3 groups" in capsys.readouterr().out
    assert list(tmp_path.iterdir()) == [path]


def test_a_folder_with_an_earlier_run_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "old" / "events").mkdir(parents=True)
    path = tmp_path / "run.toml"
    path.write_text(GOOD)
    assert main(["run", str(path), "--launch.folder", str(tmp_path / "old")]) == 2
    assert "holds an earlier run" in capsys.readouterr().err


def test_lighthouse_and_status_delegate_to_the_lighthouse_commands(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["status", "--address", "nowhere"]) == 2
    assert "nowhere" in capsys.readouterr().err
    assert main(["lighthouse", "--min_replicas", "few"]) == 2
    assert "--min-replicas: 'few'" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("trap", "sentence"), [("open", "written by every user"), ("link", "token cannot be created")]
)
def test_no_token_is_written_into_an_unsafe_folder(
    trap: str, sentence: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder, path = tmp_path / "run", tmp_path / "run.toml"
    folder.mkdir()
    folder.chmod(0o777 if trap == "open" else 0o770)
    (folder / "token").symlink_to(tmp_path / "loot")
    path.write_text(GOOD)
    assert main(["run", str(path), "--launch.folder", str(folder)]) == 2
    assert sentence in capsys.readouterr().err and not (tmp_path / "loot").exists()


def test_the_help_lists_every_command(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    said = capsys.readouterr().out
    assert sorted(re.findall(r"^  ([\w-]+)  ", said, re.MULTILINE)) == sorted(_commands())
    assert "exit status: 0" in said
    assert main([]) == 0 and capsys.readouterr().out == said


@pytest.mark.parametrize("command", _commands())
def test_each_help_has_dashes_and_the_exit_statuses(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([command, "--help"]) == 0
    said = capsys.readouterr().out
    assert said.startswith(f"usage: torchft-plus {command}")
    assert re.search(r"exit status:\s+0 .*\s2 ", said, re.DOTALL)
    assert [flag for flag in _commands()[command].parser().flags if "_" in flag] == []


@pytest.mark.parametrize("words", [["--version"], ["lighthouse", "--version"]])
def test_every_version_flag_prints_the_package_version(
    words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(words) == 0
    assert capsys.readouterr().out == f"torchft-plus {torchft_plus.__version__}\n"


def test_the_helm_chart_has_the_package_version() -> None:
    chart = yaml.safe_load((ROOT / "configs/helm/Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == torchft_plus.__version__


def test_the_lighthouses_own_distribution_matches_the_main_one() -> None:
    whole, part = (tomllib.loads((at / "pyproject.toml").read_text()) for at in (ROOT, ROOT / "lighthouse"))
    assert whole["tool"]["setuptools"]["dynamic"] == part["tool"]["setuptools"]["dynamic"]
    assert set(part["project"]["dependencies"]) < set(whole["project"]["dependencies"])


@pytest.mark.parametrize("page", ["clusters/slurm", "clusters/slurm.md", "docs/clusters/slurm.md#containers"])
def test_docs_prints_a_page(page: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["docs", page]) == 0
    assert capsys.readouterr().out == (ROOT / "docs/clusters/slurm.md").read_text()


def test_docs_lists_the_pages_with_their_titles(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["docs"]) == 0
    lines = [line.split() for line in capsys.readouterr().out.splitlines() if line.startswith(" ")]
    assert ["gpus", "GPUs"] in lines
    listed = [f"{words[0]}.md" for words in lines]
    assert {ROOT / "docs" / page for page in listed} == set(ROOT.glob("docs/**/*.md"))
    assert listed == re.findall(
        r"^      - (\S+\.md)$", (ROOT / "scripts/mkdocs.yml").read_text(), re.MULTILINE
    )
    assert listed == re.findall(
        r"\(docs/(\S+\.md)\)", (ROOT / "README.md").read_text().split("## Documentation")[1]
    )


@pytest.mark.parametrize(
    ("page", "advice"), [("gpu", "did you mean gpus?"), ("../README", "lists the pages")]
)
def test_docs_refuses_an_unknown_page(page: str, advice: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["docs", page]) == 2
    assert advice in capsys.readouterr().err


@pytest.mark.parametrize(
    "line",
    [
        "FILE --json --launch.replicas 3",
        "--json --launch.replicas 3 FILE",
        "--launch.replicas=3 FILE --json",
        "--launch.replicas 3 --json FILE",
        "--launch.replicas 3 --fault_tolerance.enable FILE --json",
        "--json --launch.replicas 3 --launch.folder out.toml FILE",
        "FILE --launch.folder out.toml --launch.replicas 3 --json",
        "FILE --json --launch.replicas 3 --fault-tolerance.min-replica-size 3",
        "FILE --json --launch.replicas 3 --fault_tolerance.min_replica_size 3",
    ],
)
def test_options_may_come_before_or_after_the_file(
    line: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "run.toml"
    path.write_text(GOOD)
    assert main(["check", *(str(path) if word == "FILE" else word for word in line.split())]) == 0
    assert json.loads(capsys.readouterr().out)["groups"] == 3


@pytest.mark.parametrize("words", [["--job-id", "a_b"], ["--job_id", "a_b"], ["--job_id=a_b"]])
def test_underscores_are_accepted_in_a_flag_and_kept_in_its_value(words: list[str]) -> None:
    assert _commands()["status"].parser().read(words).job_id == "a_b"


def test_the_examples_are_copied_once_and_pass_check_in_their_new_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["examples"]) == 0
    assert main(["check", capsys.readouterr().out.split()[-1]]) == 0
    (tmp_path / "configs" / "train.toml").write_text("mine")
    assert main(["examples"]) == 2
    assert (tmp_path / "configs" / "train.toml").read_text() == "mine"


def test_bash_completes_commands_and_keys(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    offers = {
        "ch": "check chaos",
        "status --j": "--job-id --json",
        "status --launch.": "",
        "completion ": "bash zsh fish",
        "run my": "my.toml",
        "run my.toml --launch.ranks": "--launch.ranks_per_replica",
        "xyz --j": "",
    }
    (tmp_path / "my.toml").touch()
    assert main(["completion", "bash"]) == 0
    script = capsys.readouterr().out + "function=$(complete -p torchft-plus | grep -oP -- '-F \\K\\S+')\n"
    for line in offers:
        script += f"COMP_LINE='torchft-plus {line}'; COMP_POINT=${{#COMP_LINE}}\n"
        script += '"$function" torchft-plus; echo ${COMPREPLY[@]}\n'
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    done = subprocess.run(
        ["bash", "-c", script], env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=110
    )
    assert (done.stderr, done.stdout.splitlines()) == ("", list(offers.values()))


@pytest.mark.parametrize("shell", ["zsh", "fish"])
def test_another_shell_completes_at_its_own_prompt(shell: str, tmp_path: Path) -> None:
    if not (shutil.which(shell) and shutil.which("tmux")):
        pytest.skip(f"needs {shell} and tmux")
    start, load = {
        "zsh": ("zsh -f", 'autoload -U compinit; compinit -uD; eval "$(torchft-plus completion zsh)"'),
        "fish": ("fish --no-config", "torchft-plus completion fish | source"),
    }[shell]
    with terminal(start, tmp_path) as screen:
        screen.type(f"{load}; expr 600 + 66", "Enter")
        screen.await_text("666")
        screen.type("torchft-plus kub", "Tab")
        screen.await_text("torchft-plus kubernetes")
        screen.type("my.toml --launch.ranks", "Tab")
        screen.await_text("kubernetes my.toml --launch.ranks_per_replica")


def test_a_standalone_lighthouse_uses_its_own_command_name(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "argv", ["bin/torchft-plus-lighthouse"])
    for words in (["--xyz"], ["xyz"], ["status", "--xyz"]):
        assert lighthouse_cli.main(words) == 2
    advice = [line.partition("; see ")[2] for line in capsys.readouterr().err.splitlines()]
    assert advice == [*["torchft-plus-lighthouse --help."] * 2, "torchft-plus-lighthouse status --help."]
