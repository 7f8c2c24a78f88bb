"""What a launcher's pod deletes and reports when it refuses to start."""

from pathlib import Path

import pytest

from lighthouse.common.events import EventLog
from torchft_plus.cli import main
from torchft_plus.launch.backends import kubernetes


@pytest.mark.parametrize(
    ("earlier_run", "failed_pods", "status", "deletes"),
    [
        ("none", 0, 2, True),
        ("none", 1, 2, False),
        ("training", 0, 2, False),  # The user has created the launcher's Job again.
        ("training", 1, 2, False),
        ("ended", 0, 2, True),  # The claim of an earlier run was kept.
        ("ended", 1, 0, True),
    ],
)
def test_a_refusal_ends_no_training_run_and_repeats_only_its_own_verdict(
    earlier_run, failed_pods, status, deletes, tmp_path, monkeypatch
):
    methods = []

    class Api:
        namespace = "default"

        def call(self, method, path, body=None):
            methods.append(method)
            return 200, {"status": {"failed": failed_pods}}

    monkeypatch.setattr(kubernetes, "KubernetesApi", Api)
    monkeypatch.setenv(kubernetes.RUN_VARIABLE, "demo")
    monkeypatch.chdir(tmp_path)
    Path("run.toml").write_text(
        '[fault_tolerance]\nenable = true\n[launch]\nreplicas = 2\ncommand = ["python", "train.py"]\n'
    )
    if earlier_run != "none":
        Path("run").mkdir(mode=0o750)
        Path("run/events").mkdir()
        log = EventLog(tmp_path / "run/events/launcher.jsonl", "launcher", {})
        log.emit("run", groups=["replica_0", "replica_1"], hosts=["host-0-0", "host-1-0"])
        if earlier_run == "ended":  # Otherwise the refusal is for the missing script.
            Path("train.py").touch()
            log.emit("over", finished=True, reason="", status=0, signal=0, exit_code=0, unfired=[])
        log.close()
    own = ["--launch.backend=kubernetes", "--launch.adopt=true", "--launch.folder=run"]
    assert main(["run", "run.toml", *own, "--fault_tolerance.lighthouse=127.0.0.1:1"]) == status
    assert ("DELETE" in methods, "PATCH" in methods) == (deletes, deletes)
