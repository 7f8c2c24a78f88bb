"""``torchft-plus kubernetes`` warns about files that would be deleted with a pod."""

from pathlib import Path

import pytest

from torchft_plus.cli import main

CONFIGS = Path(__file__).parents[4] / "configs"


@pytest.mark.parametrize(
    ("words", "warning"),
    [
        ("--run-claim=runs", "when the run ends: pass --data-claim"),
        (
            f"--data-claim=d --pod-patch={CONFIGS}/kubernetes/outputs.yaml",
            "only /data and /workspace/outputs will",
        ),
        (
            "--data-claim=d --pod-patch=in_data.yaml --autosave=/tmp/saves",
            "autosave would be written to /tmp/saves",
        ),
        ("--data-claim=d --pod-patch=in_data.yaml --autosave=saves", ""),
        ("--data-claim=d --pod-patch=in_data.yaml --autosave=s3://bucket/saves", ""),
    ],
)
def test_files_inside_a_container_get_a_warning(words, warning, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("in_data.yaml").write_text("host: {container: {workingDir: /data}}")
    assert main(["kubernetes", f"{CONFIGS}/plain_pytorch.toml", "--image=x", *words.split()]) == 0
    errors = capsys.readouterr().err
    assert warning in errors and errors.count("\n") == bool(warning)
