"""What a launcher's pod ends and reports when it refuses to start, and when it tries again."""

import os
import signal
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml
from kubernetes_stand_ins import Api, job_set, pod

from lighthouse.common.events import EventLog
from lighthouse.common.kubernetes import DIGEST_VARIABLE, RUN_UID, RUN_VARIABLE
from torchft_plus.cli import main
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch.backends import kubernetes_run
from torchft_plus.core.launch.backends.kubernetes_objects import read_job_set
from torchft_plus.tools.runs.kubernetes_launcher import launch
from torchft_plus.tools.runs.run import RunEnded

CONFIG_MAP = {"metadata": {"name": "demo-run", "uid": "7a"}}


@pytest.fixture(autouse=True)
def digest(monkeypatch):
    monkeypatch.setenv(DIGEST_VARIABLE, "abc")


def test_manifests_without_a_digest_are_refused_before_any_call(monkeypatch):
    api = Api(jobsets=[job_set(0)])
    monkeypatch.setattr(kubernetes_run, "KubernetesApi", lambda: api)
    monkeypatch.delenv(DIGEST_VARIABLE)
    with pytest.raises(ConfigError, match=f"{DIGEST_VARIABLE}: remove the run, and apply the manifests"):
        launch(["--launch.adopt=true"], {RUN_VARIABLE: "demo"}, lambda _: 1 / 0)
    assert api.calls == []


@pytest.mark.parametrize(
    ("earlier_run", "failed_pods", "status", "ends"),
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
    earlier_run, failed_pods, status, ends, tmp_path, monkeypatch, capsys
):
    folder = tmp_path / "runs/demo-7a"
    api = Api(jobsets=[job_set(0)], configmaps=[CONFIG_MAP])
    launcher_job = api.objects["jobs"]["demo-launcher"]
    launcher_job["status"] = {"failed": failed_pods}
    if earlier_run == "unknown":
        api.refusals["configmaps"] = 0
    monkeypatch.setattr(kubernetes_run, "KubernetesApi", lambda: api)
    monkeypatch.setenv(RUN_VARIABLE, "demo")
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
    assert read_job_set(api.objects["jobsets"]["demo-g0"]).ending == ("completed" if ends else "")
    assert api.objects["jobs"]["demo-launcher"]["spec"]["backoffLimit"] == (failed_pods if ends else 100)


@pytest.mark.parametrize("others", [[], ["istio-proxy"]])
def test_a_launcher_that_fails_is_replaced_despite_an_injected_container(others, monkeypatch):
    containers = [{"name": name} for name in ("launcher", *others)]
    api = Api(
        pods=[{"metadata": {"name": "own", "uid": "own"}, "spec": {"containers": containers}}],
        configmaps=[CONFIG_MAP],
    )
    monkeypatch.setattr(kubernetes_run, "KubernetesApi", lambda: api)
    with pytest.raises(ZeroDivisionError):
        launch(["--launch.adopt=true"], {RUN_VARIABLE: "demo"}, lambda _: 1 / 0)
    assert ("own" not in api.objects["pods"]) == bool(others)


@pytest.mark.parametrize(
    ("statuses", "past"),
    [([75, 75, 0], 0), ([75, 75, 0], 2), ([75, 1], 0), ([9], 0), ([75] * 6, 0), ([75] * 6, 5)],
)
def test_status_75_leads_to_another_try_of_the_same_run_on_new_pods(statuses, past, tmp_path, monkeypatch):
    """An earlier pod of the launcher has seen the first ``past`` tries to their end."""

    def conduct(arguments):
        folder = arguments[-1].removeprefix("--launch.folder=")
        number = folders.index(folder)
        if number < past:
            raise RunEnded(Path(folder), statuses[number])
        assert ("host" in api.objects["pods"]) == (number == 0)
        assert not read_job_set(api.objects["jobsets"]["demo-g0"]).ending
        tries.append((folder, os.environ["TORCHFT_PLUS_RUN_ID"], os.environ.get("TORCHFT_PLUS_CONTINUES")))
        api.put("pods", pod("host"))
        return SimpleNamespace(exit_code=statuses[number])

    api = Api(jobsets=[job_set(0)], pods=[pod("host")], configmaps=[CONFIG_MAP])
    monkeypatch.setattr(kubernetes_run, "KubernetesApi", lambda: api)
    monkeypatch.setattr(kubernetes_run.KubernetesRun, "other_containers", lambda _: [])
    folders = [f"{tmp_path}/7a", *(f"{tmp_path}/7a-try-{number}" for number in range(2, len(statuses) + 1))]
    for folder in folders[:past]:
        Path(folder, "events").mkdir(parents=True)
    tries = []
    assert launch([f"--launch.folder={tmp_path}/{RUN_UID}"], {RUN_VARIABLE: "demo"}, conduct) == statuses[-1]
    assert (
        tries
        == [(folder, "7a", earlier) for earlier, folder in zip([None, *folders], folders, strict=False)][
            past:
        ]
    )
    # After any other status, the launch itself ends the JobSets.
    assert bool(read_job_set(api.objects["jobsets"]["demo-g0"]).ending) == (statuses[-1] == 75)


@pytest.mark.parametrize(("number", "ends"), [(signal.SIGTERM, False), (signal.SIGINT, True)])
def test_no_try_follows_a_signal_after_the_verdict_and_a_given_id_holds(number, ends, tmp_path, monkeypatch):
    def conduct(_):
        ids.append(os.environ["TORCHFT_PLUS_RUN_ID"])
        previous = signal.signal(number, lambda *_: None)
        signal.raise_signal(number)
        signal.signal(number, previous)
        return SimpleNamespace(exit_code=75)

    api = Api(jobsets=[job_set(0)], pods=[pod("host")], configmaps=[CONFIG_MAP])
    monkeypatch.setattr(kubernetes_run, "KubernetesApi", lambda: api)
    monkeypatch.setattr(kubernetes_run.KubernetesRun, "other_containers", lambda _: [])
    monkeypatch.setenv("TORCHFT_PLUS_RUN_ID", "given")
    ids = []
    assert launch([f"--launch.folder={tmp_path}/run"], {RUN_VARIABLE: "demo"}, conduct) == 128 + number
    assert ids == ["given"]
    assert bool(read_job_set(api.objects["jobsets"]["demo-g0"]).ending) == ends
