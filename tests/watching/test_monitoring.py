"""A real Prometheus and OpenTelemetry's real exporter over a run with a kill, and a run that has no launcher."""

from __future__ import annotations

import contextlib
import http.server
import importlib.util
import json
import re
import shutil
import signal
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from cluster_run import PROGRAM, ROOT, ClusterRun, kill
from forked_run import ForkedRun

from lighthouse.common.web_api import ApiError, call_json
from torchft_plus.core.launch.host.ports import PortPicker

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400), pytest.mark.long]
MakeRun = Callable[..., ClusterRun]
PORTS = PortPicker()


@pytest.fixture
def collector() -> Iterator[tuple[str, list[Any]]]:
    """An endpoint for OpenTelemetry, and the spans that it has received."""
    from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

    spans = []

    class Collector(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            request = ExportTraceServiceRequest.FromString(
                self.rfile.read(int(self.headers["Content-Length"]))
            )
            spans.extend(
                span for one in request.resource_spans for scope in one.scope_spans for span in scope.spans
            )
            self.send_response(200)
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Collector) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}", spans
        server.shutdown()


@pytest.mark.skipif(
    importlib.util.find_spec("opentelemetry.sdk") is None
    if importlib.util.find_spec("opentelemetry")
    else True,
    reason="needs the extra otel",
)
@pytest.mark.skipif(shutil.which("prometheus") is None, reason="prometheus not found: install it")
def test_a_kill_fires_an_alert_that_resolves_and_its_recovery_is_a_trace(
    make_run: MakeRun, collector: tuple[str, list[Any]], tmp_path: Path
) -> None:
    endpoint, spans = collector
    own, lighthouse, prometheus = (f"127.0.0.1:{PORTS.pick()}" for _ in range(3))
    run = make_run(2, f'http_bind = "{own}"\nzygote = false\n[lighthouse]\nhttp_bind = "{lighthouse}"')
    run.launch(OTEL_EXPORTER_OTLP_ENDPOINT=endpoint)
    run.await_all()
    # The rules are the shipped ones, but they wait for seconds where those wait for minutes.
    (tmp_path / "alerts.yaml").write_text(
        re.sub(r"for: \d+m", "for: 1s", (ROOT / "configs/monitoring/alerts.yaml").read_text())
    )
    settings = yaml.safe_load((ROOT / "configs/monitoring/prometheus.yaml").read_text())
    settings["global"] = {"scrape_interval": "500ms", "evaluation_interval": "500ms"}
    settings["scrape_configs"][0]["static_configs"] = [{"targets": [own, lighthouse]}]
    (tmp_path / "prometheus.yaml").write_text(yaml.dump(settings))
    (tmp_path / "page-token").write_text(run.tool("dashboard", "run", "--token"))
    server = run.start(
        "prometheus",
        [
            "prometheus",
            "--config.file=prometheus.yaml",
            "--storage.tsdb.path=data",
            f"--web.listen-address={prometheus}",
        ],
    )

    def values(query: str) -> list[str] | None:
        with contextlib.suppress(ApiError):
            found = call_json("GET", f"http://{prometheus}/api/v1/query?query={query}", None, timeout_s=5)[1]
            return [one["value"][1] for one in found["data"]["result"]]
        return None

    alert = "ALERTS{alertname='TorchftPlusGroupAway',alertstate='firing',replica_id='replica_1'}"
    run.until(lambda: values("torchft_plus_groups{state='training'}") == ["2", "2"], "both to be scraped")
    assert values(alert) == []
    since = kill(run.life("replica_1")["pids"])
    run.until(lambda: values(alert), "the alert")
    run.until(lambda: values(alert) == [], "the alert to be resolved")
    assert values("torchft_plus_failures_total") == ["1", "1"]
    server.kill()
    run.await_life("replica_1", since)
    (failure,) = run.finish()["failures"]
    (root,) = [span for span in spans if span.name == "recovery"]
    assert {span.name for span in spans if span.parent_span_id == root.span_id} == {
        one["name"] for one in failure["moments"]
    }
    assert (root.end_time_unix_nano - root.start_time_unix_nano) / 1e9 == pytest.approx(
        failure["moments"][-1]["after_s"], abs=0.5
    )


def test_without_a_launcher_the_lighthouse_reports_the_run_and_accepts_operator_commands(
    unlaunched_run: ForkedRun,
) -> None:
    run, address = unlaunched_run, f"127.0.0.1:{PORTS.pick()}"
    run.environment |= {"TORCHFT_LIGHTHOUSE": address, "WORLD_SIZE": "1", "TORCHFT_PLUS_DIGEST_EVERY": "1"}
    run.start(
        "lighthouse",
        [
            *PROGRAM,
            "lighthouse",
            f"--bind={address}",
            "--store=memory",
            "--expected_replicas=2",
            "--timeout-ms=24000",
        ],
    )
    groups = [run.fork_trainer(name, REPLICA_ID=name) for name in run.names]

    def report() -> dict:
        with contextlib.suppress(AssertionError):
            return json.loads(run.tool("report", "--json"))
        return {"steps": 0}

    run.until(lambda: report()["steps"] > 10, "steps")
    assert report()["unseen_event_count"] == 0
    # Both are frozen, since the Lighthouse forgets a process as soon as others have continued without it.
    kill([group.pid for group in groups], signal.SIGSTOP)
    kill([groups[1].pid])
    assert run.tool("mark-dead", "replica_1") == "marked as dead\n"
    run.until(lambda: report()["groups"][1]["state"] == "lost", "the loss")
    frozen_at = report()["steps"]
    kill([groups[0].pid], signal.SIGCONT)
    run.until(lambda: report()["steps"] > frozen_at + 5, "replica_0 to go on")
    assert "fewer than min_replicas" in run.tool("drain", "replica_0", status=2)
    groups[1] = run.fork_trainer("replica_1", REPLICA_ID="replica_1")
    run.until(
        lambda: [one["healed"] for one in report()["failures"] if one["replica_id"] == "replica_1"] == [True],
        "its return",
    )
    back = report()  # What replica_0 wrote to its old stream when it woke may be lost, but nothing later.
    (run.directory / "stop").write_text(str(last := back["steps"] + 200))
    assert [group.wait(60) for group in groups] == [0, 0]
    end_s = time.monotonic() + 30
    while (final := report())["state"] == "running" and time.monotonic() < end_s:
        pass
    assert (final["state"], final["exit_code"], final["steps"], final["unseen_event_count"]) == (
        "finished",
        0,
        last,
        back["unseen_event_count"],
    )
    assert "all equal" in final["summary"][-2] and "finished, step" in run.tool("top")
