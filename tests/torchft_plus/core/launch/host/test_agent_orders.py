"""An agent whose storage does not answer."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

from support.launching import eventually

from lighthouse.common.events import EventLog
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.host import agent as agent_module
from torchft_plus.pb import host_pb2 as pb


def test_only_the_orders_for_an_unread_version_wait_and_they_keep_their_order(
    tmp_path: Path, monkeypatch
) -> None:
    def start_and_kill(name: str, version: int) -> None:
        agent.execute(pb.HostOrder(start=pb.StartIncarnation(incarnation=name, number=1, version=version)))
        agent.execute(pb.HostOrder(signal=pb.SignalIncarnation(incarnation=name, signal="SIGKILL")))

    def has_ended(name: str) -> bool:
        statuses.update({state.incarnation: state.exits[0].status for state in agent.poll(0) if state.gone})
        return name in statuses

    monkeypatch.setattr(agent_module, "reap_orphans", lambda: None)  # Other tests' children are not its own.
    program = {"command": ["sleep", "600"], "env": {}, "preload": []}
    (path := tmp_path / "versions/2/program.json").parent.mkdir(parents=True)
    os.mkfifo(path)
    run, statuses = RunFile.from_document(tmp_path, {"launch": program}), {}
    agent = agent_module.HostAgent(run, tmp_path, os.environ, EventLog(None, "agent"))
    agent.lighthouse_address = "unused"
    start_and_kill("new", 2)
    try:
        start_and_kill("old", 0)
        eventually(lambda: has_ended("old"))
        assert "new" not in statuses
    finally:
        path.write_text(json.dumps(program))
    eventually(lambda: has_ended("new"))
    eventually(agent.close)
    assert statuses == {"old": -signal.SIGKILL, "new": -signal.SIGKILL}
