"""What a second ``kubectl apply`` or ``helm upgrade`` does to a run's objects, on a real API server without nodes."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from cluster_run import ROOT
from guide_commands import blocks, commands
from kube.cluster import running_control_plane
from kube.control_plane import CORE, JOBS, ControlPlane
from kube.job_sets import JOB_SETS
from kube.terminal import GUIDE, Terminal
from test_kubernetes import needs_helm

from torchft_plus.cli import main

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
CHART = str(ROOT / "configs/helm")
RELEASED = ROOT / "tests/compat/fixtures/0.7.0"
RUN_FILE = '[fault_tolerance]\nenable = true\n[launch]\nreplicas = 2\nmax_replicas = 4\ncommand = ["true"]\n'
BUDGETS = "/apis/policy/v1/namespaces/default/poddisruptionbudgets"
RBAC = "/apis/rbac.authorization.k8s.io/v1/namespaces/default"
COLLECTIONS = (
    *(f"{CORE}/{kind}" for kind in ("configmaps", "secrets", "services", "serviceaccounts")),
    "/apis/apps/v1/namespaces/default/deployments",
    "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies",
    f"{RBAC}/roles",
    f"{RBAC}/rolebindings",
    BUDGETS,
    JOBS,
    JOB_SETS,
)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with running_control_plane(tmp_path_factory.mktemp("kubernetes")) as control_plane:
        yield control_plane


class Run:
    """The objects of a run whose controllers are played by the test."""

    def __init__(
        self, server: ControlPlane, name: str, file: Path, capture: pytest.CaptureFixture[str]
    ) -> None:
        self.server = server
        self.name = name
        self.file = file
        self._capture = capture

    def render(self, *options: str) -> str:
        self._capture.readouterr()
        words = [str(self.file), f"--name={self.name}", "--image=a", "--data-claim=data", "--no-check"]
        assert main(["kubernetes", *words, *options]) == 0
        return self._capture.readouterr().out

    def apply(self, manifests: str, *flags: str) -> None:
        self.server.client("kubectl", "apply", *flags, "-f", "-", text=manifests)

    def helm(self, verb: str, values: str, *flags: str, chart: str = CHART) -> None:
        self.server.client("helm", verb, self.name, chart, "-f", "-", *flags, text=values)

    def refusal(self, values: str, *flags: str) -> str:
        """Return the error of an upgrade, after checking that it has touched nothing."""
        before = self.state()
        with pytest.raises(subprocess.CalledProcessError):
            self.helm("upgrade", values, *flags)
        assert self.state() == before
        return self._capture.readouterr().err

    def state(self) -> dict[str, Any]:
        """Return the labels and the content of each object, by its path."""
        return {
            f"{path}/{made['metadata']['name']}": made | {"metadata": made["metadata"]["labels"]}
            for path in COLLECTIONS
            for made in self.server.call("GET", f"{path}?labelSelector=torchft-plus/run={self.name}")["items"]
        }

    def write_as_launcher(self) -> None:
        """Set each field that a launcher manages. Group 1 is released, and the reserve stays suspended."""
        selector = {"matchLabels": {"batch.kubernetes.io/job-name": "any"}}
        self.server.patch(f"{BUDGETS}/{self.name}-hosts", {"spec": {"selector": selector, "minAvailable": 1}})
        self.server.patch(f"{JOBS}/{self.name}-launcher", {"spec": {"backoffLimit": 0}})
        self.server.patch(
            f"{JOB_SETS}/{self.name}-g1", {"spec": {"suspend": True, "ttlSecondsAfterFinished": 0}}
        )


@pytest.fixture
def run(server: ControlPlane, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> Iterator[Run]:
    (tmp_path / "run.toml").write_text(RUN_FILE)
    made = Run(server, "demo", tmp_path / "run.toml", capfd)
    yield made
    for path in made.state():
        server.call("DELETE", f"{path}?propagationPolicy=Background")
    server.call("DELETE", f"{CORE}/secrets?labelSelector=owner=helm")


@pytest.mark.parametrize("flag", ["--server-side=false", "--server-side=true"])
@pytest.mark.variants(ci=1)
def test_applying_the_same_manifests_keeps_what_the_launcher_wrote(run: Run, flag: str) -> None:
    manifests = run.render()
    run.apply(manifests, flag)
    run.write_as_launcher()
    before = run.state()
    run.apply(manifests, flag)
    assert run.state() == before


def test_the_guides_commands_for_a_queue_submit_only_the_hosts(run: Run, terminal: Terminal) -> None:
    shutil.copy(run.file, terminal.folder / "my_run.toml")
    terminal.run(*commands(GUIDE, "Run in a queue"))
    queued = {path for path, made in run.state().items() if "kueue.x-k8s.io/queue-name" in made["metadata"]}
    assert queued == {f"{JOB_SETS}/demo-g{group}" for group in range(4)}


@pytest.mark.long
def test_the_api_server_refuses_other_manifests_and_no_object_changes(run: Run, tmp_path: Path) -> None:
    (tmp_path / "patch.yaml").write_text("host: {spec: {hostNetwork: true}}")
    patch = f"--pod-patch={tmp_path}/patch.yaml"
    run.apply(run.render(patch))
    others = [
        run.render(patch),
        run.render(patch, "--image=b", "--mine.note=1"),
        run.render("--launch.max_replicas=3"),
    ]
    run.file.write_text(RUN_FILE.replace('"true"', '"false"'))
    others.append(run.render(patch))
    # JobSet's webhook, which does not run here, refuses a change of a container's variables, such as the digest.
    before = {path: made for path, made in run.state().items() if not path.startswith(JOB_SETS)}
    for manifests in others:
        with pytest.raises(subprocess.CalledProcessError):
            run.apply(manifests)
        after = run.state()
        assert {path: after[path] for path in before} == before


@needs_helm
@pytest.mark.long
def test_an_upgrade_with_the_same_values_keeps_the_token_and_what_the_controllers_wrote(run: Run) -> None:
    values = run.render("--values")
    run.helm("install", values)
    run.write_as_launcher()
    run.server.patch(f"{JOB_SETS}/demo-g2", {"spec": {"suspend": False}})
    # Kueue adds the tolerations of a flavor to a JobSet that it admits.
    place = "/spec/replicatedJobs/0/template/spec/template/spec/tolerations/-"
    toleration = {"key": "gpu", "operator": "Exists"}
    run.server.patch(f"{JOB_SETS}/demo-g0", [{"op": "add", "path": place, "value": toleration}], "json")
    before = run.state()
    assert before[f"{JOB_SETS}/demo-g3"]["spec"]["suspend"]
    for _ in range(2):  # The second starts from the fields that the first has taken or given up.
        run.helm("upgrade", values)
        assert run.state() == before
    run.helm("upgrade", values, "--set=lighthouseReplicas=2")
    changed = [made["spec"]["replicas"] for path, made in run.state().items() if made != before[path]]
    assert changed == [2]


@needs_helm
def test_helm_refuses_other_values_before_it_touches_anything(run: Run) -> None:
    values = (RELEASED / "kubernetes_values.yaml").read_text()
    run.helm("install", values)
    assert "another value of token." in run.refusal(values, "--set=token=other")
    error = run.refusal(values.replace("train", "other"), "--set=maxGroups=5")
    assert "another value of image, maxGroups, runFile." in error
    assert "helm uninstall -n default demo" in error


@needs_helm
@pytest.mark.long
def test_a_release_of_another_chart_is_not_upgraded_in_place_but_removed_and_installed_again(
    run: Run, terminal: Terminal, tmp_path: Path
) -> None:
    chart = tmp_path / "chart"
    shutil.copytree(CHART, chart)
    description = yaml.safe_load((chart / "Chart.yaml").read_text())
    (chart / "Chart.yaml").write_text(json.dumps(description | {"version": "99.0.0", "appVersion": "99.0.0"}))
    values = (RELEASED / "kubernetes_values.yaml").read_text()
    run.helm("install", values, chart=str(chart))
    assert "another version of the chart has installed it" in run.refusal(values)
    run.helm("upgrade", values, chart=str(chart))

    _, uninstall, clean_up = blocks(GUIDE, "Remove it")
    terminal.run(uninstall, clean_up)
    run.helm("install", values)


def test_the_digests_cover_every_value_but_the_token_and_the_standbys(run: Run) -> None:
    (data,) = (made["data"] for made in yaml.safe_load_all(run.render()) if made["kind"] == "ConfigMap")
    values = yaml.safe_load(Path(CHART, "values.yaml").read_text())
    assert values.keys() - json.loads(data["digests"]).keys() == {"token", "lighthouseReplicas"}
