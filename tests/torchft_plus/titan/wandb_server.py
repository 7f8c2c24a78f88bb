"""A minimal Weights & Biases server on loopback: enough for the real client to begin, resume and finish a run."""

from __future__ import annotations

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any


class WandbServer(ThreadingHTTPServer):
    """Serves until ``close``. ``environment`` points a client at it, and keeps its files in ``folder``."""

    def __init__(self, folder: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.lines: dict[str, dict[int, str]] = {}
        """By run and offset. A client sends lines again at the same offset if it is not sure that they have arrived."""
        self.finished: list[str] = []
        address = f"http://127.0.0.1:{self.server_port}"
        self.environment = {
            "WANDB_BASE_URL": address,
            "WANDB_API_KEY": "0" * 40,
            "WANDB_MODE": "online",
            "WANDB_ERROR_REPORTING": "false",
            "WANDB_X_DISABLE_STATS": "true",
            "WANDB_X_DISABLE_META": "true",
            "WANDB_X_FILE_STREAM_TRANSMIT_INTERVAL": "0.1",
            "HTTPS_PROXY": address,  # Whatever else the client may call ends here.
            **{f"WANDB_{kind}_DIR": str(folder / "wandb") for kind in ("CACHE", "CONFIG", "DATA")},
        }
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def points(self, name: str) -> list[tuple[int, float]]:
        """Steps and values of the single expected run."""
        (lines,) = self.lines.values()
        rows = [json.loads(line) for _, line in sorted(lines.items())]
        return [(row["_step"], row[name]) for row in rows]

    def close(self) -> None:
        self.shutdown()
        self.server_close()

    def stream(self, run: str, request: dict[str, Any]) -> None:
        if history := request.get("files", {}).get("wandb-history.jsonl"):
            self.lines[run] = self.lines[run] | dict(enumerate(history["content"], history["offset"]))
        if request.get("complete"):
            self.finished.append(run)

    def answer(self, query: str, variables: dict[str, Any]) -> dict[str, Any]:
        name = variables.get("name") or variables.get("id", "")
        run = {"id": name, "name": name, "project": {"name": "torchtitan", "entity": {"name": "team"}}}
        if "upsertBucket" in query:
            self.lines.setdefault(name, {})
            return {"upsertBucket": {"bucket": run}}
        if "RunResumeStatus" in query and (lines := self.lines.get(name)) is not None:
            run |= {"historyLineCount": len(lines), "eventsLineCount": 0, "logLineCount": 0}
            run |= {"historyTail": json.dumps([lines[max(lines)]] if lines else []), "eventsTail": "[]"}
            run |= {"config": "{}", "summaryMetrics": "{}", "wandbConfig": '{"t": 1}'}
            return {"model": {"bucket": run}}
        if "createRunFiles" in query:
            return {"createRunFiles": {"runID": name, "uploadHeaders": [], "files": []}}
        return {"viewer": {"id": "user", "entity": "team"}} if "viewer" in query else {}


class _Handler(BaseHTTPRequestHandler):
    server: Any

    def do_POST(self) -> None:
        body, reply = self.rfile.read(int(self.headers.get("Content-Length", 0))), {}
        if self.path.endswith("/file_stream"):
            self.server.stream(self.path.split("/")[-2], json.loads(body))
        elif self.path == "/graphql":
            request = json.loads(body)
            reply = {"data": self.server.answer(request["query"], request.get("variables") or {})}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(reply).encode())

    def log_message(self, format: str, *args: Any) -> None: ...
