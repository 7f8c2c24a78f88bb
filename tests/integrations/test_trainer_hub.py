"""Trainer's ``push_to_hub``, with the real client and a mock of the Hub on the loopback interface."""

import base64
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import safetensors.torch
import torch
from forked_groups import run, weights
from support.forks import TORCH

from torchft_plus.core.manager.job.folders.staging import leftovers

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400), pytest.mark.xdist_group("hub")]
PRELOAD = (
    *TORCH,
    "huggingface_hub.constants",  # It reads the endpoint, so these processes have a zygote of their own.
    "torchft_plus.scripting.preload",
    "torchft_plus.integrations.transformers",
    "transformers.models.gpt2.modeling_gpt2",
    "deepspeed",
)


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body, hub, answer = self.rfile.read(int(self.headers["Content-Length"])), self.server, {}
        if len(body) < int(self.headers["Content-Length"]):  # The sender has died.
            return
        if self.path == "/api/repos/create":
            answer = {"url": f"{hub.url}/team/model"}
        elif self.path == "/api/models/team/model/preupload/main":
            regular = {"uploadMode": "regular", "shouldIgnore": False}
            answer = {"files": [{"path": one["path"], **regular} for one in json.loads(body)["files"]]}
        elif self.path == "/api/models/team/model/commit/main":
            files = [line["value"] for line in map(json.loads, body.splitlines()) if line["key"] == "file"]
            group = self.headers["Authorization"].removeprefix("Bearer ")
            hub.commits.append((group, {one["path"]: base64.b64decode(one["content"]) for one in files}))
            answer = {"commitUrl": f"{hub.url}/team/model/commit/{'0' * 40}", "commitOid": "0" * 40}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())


@pytest.fixture(scope="module")
def hub():
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, pytest.MonkeyPatch.context() as patch:
        server.url = f"http://127.0.0.1:{server.server_port}"
        variables = {"HF_ENDPOINT": server.url, "HF_HUB_OFFLINE": "0", "NO_PROXY": "127.0.0.1"}
        for name, value in (variables | {"HF_HUB_DISABLE_XET": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}).items():
            patch.setenv(name, value)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.feature("`push_to_hub`", "trainer")
@pytest.mark.parametrize(
    ("dies", "ends_with"),
    [
        ("in save 4", "save_model"),
        pytest.param("in the last upload", "push_to_hub", marks=pytest.mark.long),
    ],
)
def test_each_writer_uploads_complete_checkpoints_and_the_final_model(tmp_path, hub, dies, ends_with):
    hub.commits = []
    options = {"endpoint": hub.url, "dies": dies, "ends_with": ends_with}
    run(tmp_path, "hub_worker.py", "trainer", preload=PRELOAD, **options)
    dead, out = (tmp_path / "died-0").read_text(), tmp_path / "out"
    by_survivor = [files for group, files in hub.commits if group != dead]
    checkpoints = {}
    for _, files in hub.commits:
        assert not [name for name in files if name.startswith(".")]
        if (top := next(iter(files)).partition("/")[0]).startswith("checkpoint-"):
            assert top not in checkpoints
            checkpoints[top] = files
            assert files == {f"{top}/{file.name}": file.read_bytes() for file in (out / top).iterdir()}
    if dies == "in save 4":
        assert leftovers(out) and checkpoints["checkpoint-8"] in by_survivor
    else:
        assert len(checkpoints) == 4 and len(by_survivor) == 1
    uploaded, trained = safetensors.torch.load(by_survivor[-1]["model.safetensors"]), weights(tmp_path)[0]
    torch.testing.assert_close(uploaded, {name: trained[name] for name in uploaded}, rtol=0, atol=0)
    assert "README.md" in by_survivor[-1]
