"""What a launcher's pod deletes and reports when it refuses to start."""

from pathlib import Path

import pytest
import yaml

from lighthouse.common.events import EventLog
from lighthouse.common.web_api import ApiError
from torchft_plus.cli import main
from torchft_plus.core.launch.backends import kubernetes


@pytest.mark.parametrize(
    ("earlier_run", "failed_pods", "status", "deletes"),
    [
        ("none", 0, 2, True),
        ("none", 1, 2, False),
        ("training", 0, 2, False),  # The user has created the launcher's Job again.
        ("training", 1, 2, False),
        ("ended", 0, 2, True),  # The claim of an earlier run was kept.
        ("ended", 1, 0, True),
        ("unknown", 0, 2, False),  # The API server does not answer at first.
    ],
)
def test_a_refusal_ends_no_training_run_and_repeats_only_its_own_verdict(
    earlier_run, failed_pods, status, deletes, tmp_path, monkeypatch, capsys
):
    methods, folder = [], tmp_path / "runs/demo-7a"

    class Api:
        namespace = "default"

        def call(self, method, path, body=None):
            methods.append(method)
            if path == "/api/v1/namespaces/default/configmaps/demo-run":
                if earlier_run == "unknown":
                    raise ApiError("no answer")
                return 200, {"metadata": {"uid": "7a"}}
            return 200, {"status": {"failed": failed_pods}}

    monkeypatch.setattr(kubernetes, "KubernetesApi", Api)
    monkeypatch.setenv(kubernetes.RUN_VARIABLE, "demo")
    monkeypatch.chdir(tmp_path)
    Path("run.toml").write_text(
        '[fault_tolerance]\nenable = true\n[launch]\nreplicas = 2\ncommand = ["python", "train.py"]\n'
    )
    assert main(["kubernetes", "run.toml", "--name=demo", "--image=x", "--data-claim=data"]) == 0
    (job,) = (made for made in yaml.safe_load_all(capsys.readouterr().out) if made["kind"] == "Job")
    _, _, *arguments = job["spec"]["template"]["spec"]["containers"][0]["args"]
    if earlier_run != "none":
        folder.mkdir(mode=0o750, parents=True)
        (folder / "events").mkdir()
        log = EventLog(folder / "events/launcher.jsonl", "launcher", {})
        log.emit("run", groups=["replica_0", "replica_1"], hosts=["host-0-0", "host-1-0"])
        if earlier_run == "ended":  # Otherwise the refusal is for the missing script.
            Path("train.py").touch()
            log.emit("over", finished=True, reason="", status=0, signal=0, exit_code=0, unfired=[])
        log.close()
    here = [word.replace("/data/", "").replace("demo-lighthouse:29510", "127.0.0.1:1") for word in arguments]
    assert main(["run", "run.toml", *here]) == status
    assert ("DELETE" in methods, "PATCH" in methods) == (deletes, deletes)
