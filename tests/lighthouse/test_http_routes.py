"""The Lighthouse's HTTP routes, without a browser. CI also runs this with the oldest aiohttp that we support."""

import json
import subprocess
import sys
import urllib.request

from fake_member import start
from prometheus_client.parser import text_string_to_metric_families

COMMAND = [sys.executable, "-m", "lighthouse"]


def get(url, token=""):
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
        return response.read().decode()


def test_the_page_the_report_and_the_metrics_are_served(members):
    serve = [
        *COMMAND,
        "--bind",
        "127.0.0.1:0",
        "--store",
        "memory",
        "--expected-replicas",
        "1",
        "--log-level",
        "WARNING",
    ]
    with subprocess.Popen(serve, stdout=subprocess.PIPE, text=True) as daemon:
        try:
            address = daemon.stdout.readline().split()[-1]
            start(members, address, "a", "my-job")
            link = subprocess.check_output([*COMMAND, "dashboard", address], text=True, timeout=60)
            root, _, token = link.strip().partition("/#token=")
            assert "<html" in get(root)
            assert json.loads(get(f"{root}/api/report?job=my-job", token))["schema"] == 1
            families = text_string_to_metric_families(get(f"{root}/metrics", token))
            assert any("my-job" in sample.labels.values() for one in families for sample in one.samples)
        finally:
            daemon.terminate()
