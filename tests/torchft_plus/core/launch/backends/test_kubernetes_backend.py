"""The Kubernetes backend's calls: its watches, its traffic and the end of a run."""

import http.server
import threading
import time

import pytest
from kubernetes_stand_ins import DELETED, RUNS, Api, containers, job_set, pod, refusal, workload
from support.launching import eventually

from lighthouse.common.kubernetes import DIGEST_VARIABLE
from lighthouse.common.web_api import ApiError, stream_json
from torchft_plus.core.launch.backends import kubernetes, kubernetes_run, kubernetes_watch
from torchft_plus.core.launch.backends.kubernetes_objects import Paths, read_job_set, read_pod
from torchft_plus.core.launch.backends.kubernetes_reconciler import Needs, Reconciler
from torchft_plus.core.launch.policy.host_status import HostPhase, Protection

HOST = "host-0-0"


@pytest.fixture
def start(monkeypatch):
    monkeypatch.setattr(kubernetes, "_TURN_EVERY_S", 0.01)
    monkeypatch.setattr(kubernetes, "_TURN_PAUSE_S", 0.001)
    monkeypatch.setattr(kubernetes_watch, "_FIRST_BACKOFF_S", 0.01)
    monkeypatch.setenv(DIGEST_VARIABLE, "abc")
    started = []

    def make(api, hosts=(HOST,), **needs):
        monkeypatch.setattr(kubernetes_run, "KubernetesApi", lambda: api)
        started.append((api, kubernetes.KubernetesBackend(hosts, "demo", Needs(**needs))))
        eventually(lambda: len(calls(api, "WATCH", "")) >= 2)
        return started[-1][1]

    yield make
    for api, backend in started:
        backend.close(keep_agents=True)
        api.end_watches()


def calls(api, method, part):
    return [path for made, path, _ in api.calls if made == method and part in path]


def await_instance(backend, instance):
    eventually(lambda: backend.observe()[HOST].instance == instance)


def large_run(groups):
    places = [f"{group}-{index}" for group in range(groups) for index in range(8)]
    pods = [pod(f"p{place}", host=place) for place in places]
    return [f"host-{place}" for place in places], [job_set(group, size=8) for group in range(groups)], pods


@pytest.mark.parametrize("groups", [1, 256])
def test_unchanged_pods_cause_no_traffic(groups, start):
    hosts, job_sets, pods = large_run(groups)
    api = Api(jobsets=job_sets, pods=pods)
    backend = start(api, hosts)
    assert {status.phase for status in backend.observe().values()} == {HostPhase.RUNNING}
    api.calls.clear()
    api.sent_objects = 0
    api.end_watches()
    eventually(lambda: len(api.calls) == 2)
    for name in ("second", "third"):
        api.put("pods", pod(name))
        await_instance(backend, name)
    assert [method for method, _, _ in api.calls] == ["WATCH", "WATCH"]
    assert api.sent_objects == 2


def test_a_turn_for_2048_hosts_is_short():
    hosts, job_sets, pods = large_run(256)
    core = Reconciler(hosts, Paths("default", "demo", "abc"), Needs())
    core.take_job_sets([read_job_set(one) for one in job_sets])
    core.pods.take_all([read_pod(one) for one in pods], 0)
    began_s = time.thread_time()
    plans = [core.plan(now_s) for now_s in range(10)]
    assert time.thread_time() - began_s < 10 * 0.05
    assert all(plans[0].statuses[host] is plans[-1].statuses[host] for host in hosts)


def test_a_watch_continues_from_its_bookmark_and_lists_again_only_if_it_must(start):
    api = Api(jobsets=[job_set(0)], pods=[pod("first")])
    backend = start(api)
    api.put("jobsets", job_set(0))
    api.notify("pods", {"type": "BOOKMARK", "object": {"metadata": {"resourceVersion": "4"}}})
    api.notify("pods", refusal(0))
    eventually(lambda: len(calls(api, "WATCH", "/pods")) == 2)
    assert calls(api, "WATCH", "/pods")[1].endswith("resourceVersion=4")
    assert len(calls(api, "GET", "/pods")) == 1

    for count, expiry in enumerate([{"type": "ERROR", "object": {"code": 410}}, refusal(410)]):
        api.objects["pods"] = {"missed": pod(f"missed{count}")}
        api.notify("pods", expiry)
        await_instance(backend, f"missed{count}")
        eventually(lambda count=count: len(calls(api, "WATCH", "/pods")) == 3 + count)


@pytest.mark.parametrize("status", [502, 403])
def test_it_lists_while_no_watch_works(status, start, monkeypatch, caplog):
    monkeypatch.setattr(kubernetes_watch, "_LONGEST_BACKOFF_S", 0.04)
    api = Api(jobsets=[job_set(0)])
    api.refusals["watch=true"] = status
    backend = start(api)
    api.put("pods", pod("first"))
    await_instance(backend, "first")
    assert len(calls(api, "GET", "/pods")) > 1
    assert f"cannot follow the run's objects, and keeps trying: refused with {status}" in caplog.text
    api.put("pods", pod("first", **DELETED))
    await_instance(backend, "")
    assert backend.is_ending("first")


def test_a_job_set_that_only_has_the_label_of_the_run_is_left_alone(start):
    foreign = job_set(range(1), ttl=False)
    foreign["metadata"] |= {"name": "demo-evaluation", "uid": "foreign"}
    api = Api(jobsets=[job_set(0, suspend=True), foreign])
    backend = start(api)
    assert backend.observe()[HOST].reason == "the JobSet demo-g0 is suspended"
    backend.close(keep_agents=False)
    assert calls(api, "PATCH", "demo-g0/status") and not calls(api, "PATCH", "demo-evaluation")


def test_it_uses_the_version_of_kueue_that_the_server_has(start):
    api = Api(jobsets=[job_set(0, queue=True)], workloads=[workload("demo-g0", version="v1beta1")])
    api.refusals["v1beta2"] = 404
    backend = start(api)
    backend.release((HOST,))
    assert not backend.observe()[HOST].is_held
    eventually(lambda: not api.objects["workloads"]["jobset-demo-g0"]["spec"]["active"])
    backend.request((HOST,))
    assert backend.observe()[HOST].is_held
    eventually(lambda: api.objects["workloads"]["jobset-demo-g0"]["spec"]["active"])
    eventually(lambda: backend.observe()[HOST].phase is HostPhase.STARTING)
    assert len(api.writes) == len(calls(api, "PATCH", "/v1beta1/")) == 2


def test_a_refused_call_is_not_repeated_in_every_turn_and_holds_up_no_other(start):
    api = Api(jobsets=[job_set(0, ttl=False), job_set(1, ttl=False)])
    api.refusals["jobsets/demo-g0"] = 500
    began_s = time.monotonic()
    backend = start(api)
    eventually(lambda: calls(api, "PATCH", "demo-g1"))
    for name in ("second", "third"):
        api.put("pods", pod(name))
        await_instance(backend, name)
    assert len(calls(api, "PATCH", "demo-g0")) <= 1 + (time.monotonic() - began_s) / 2
    assert len(calls(api, "PATCH", "demo-g1")) == 1


def test_the_end_deletes_no_job_set_and_leaves_none_that_can_start(start):
    job_sets = [job_set(0, ttl=False), job_set(1, on_demand=True, suspend=True, ttl=False)]
    pods = [pod("plain"), pod("shipper", containers("Running", agent=RUNS, side=RUNS), "0-1")]
    api = Api(jobsets=job_sets, pods=pods)
    backend = start(api)
    stored = api.objects["jobsets"]
    eventually(lambda: all(read_job_set(one).has_ttl for one in list(stored.values())))
    assert not calls(api, "PATCH", "budgets")
    backend.protect(Protection(frozenset({HOST})))
    eventually(lambda: calls(api, "PATCH", "budgets"))

    backend.prepare_to_dismiss()
    assert not any(read_job_set(one).has_ttl for one in stored.values()), "the agents' exit would remove them"
    backend.close(keep_agents=False)
    assert [read_job_set(one).ending for one in stored.values()] == ["completed", "completed"]
    assert list(api.objects["pods"]) == ["plain"], "JobSet deletes that one"
    assert [body for _, path, body in api.writes if "budgets" in path][-1]["spec"]["selector"] is None
    assert api.objects["jobs"]["demo-launcher"]["spec"] == {"backoffLimit": 0}


def test_a_stream_yields_each_line_at_once_and_fails_when_it_is_silent():
    finished = threading.Event()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.wfile.write(
                b'HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\n{"a"\r\n4\r\n:1}\n\r\n'
            )
            finished.wait(60)

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.handle_request)
        thread.start()
        lines = stream_json(f"http://127.0.0.1:{server.server_port}/", timeout_s=1)
        try:
            assert next(lines) == {"a": 1}
            with pytest.raises(ApiError, match="timed out"):
                next(lines)
        finally:
            finished.set()
            thread.join()
