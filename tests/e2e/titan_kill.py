"""Takes a TorchTitan run through the kill that its file orders."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from cluster import Event, until
from support import forks
from support.event_logs import events_in


def stop_after_the_return(
    file: Path,
    tmp_path: Path,
    flags: list[str],
    environment: Mapping[str, str],
    preload: tuple[str, ...] = forks.TITAN,
    digests: int = 2,
    **options: Any,
) -> tuple[Event, list[str], str]:
    """Run until the killed group contributes again. ``preload`` and ``options`` are those of ``forks.Popen``.

    By then, the groups must have compared their states at least ``digests`` times.

    Returns:
        The summary, how each restart began, and the launcher's output.
    """
    folder, output = tmp_path / "run", tmp_path / "output"
    command = [forks.LAUNCHER, "run", str(file), f"--launch.folder={folder}", *flags]
    launcher = forks.Forked(command, environment, output, preload, **options)

    def restarts() -> list[Event]:
        events = events_in(folder / "events/launcher.jsonl")
        return [one for one in events if one["kind"] == "spawn" and one.get("life", 1) > 1]

    def has_returned() -> bool:
        assert launcher.poll() is None
        for spawn in restarts():
            events = events_in(folder / f"events/{spawn['replica_id']}.0.jsonl")
            commits = [one for one in events if one["kind"] == "commit" and one["time"] > spawn["time"]]
            return sum(one["contributed"] for one in commits) >= 2
        return False

    try:
        until(has_returned, 600, "no group was killed and returned")
        stop = ["python", forks.LAUNCHER, "stop", "--address", str(folder), "--yes"]
        forks.run(stop, preload=preload, check=True, timeout=60, **options)
        status = launcher.wait(180)
    finally:
        launcher.kill()
        launcher.wait()
        print(output.read_text()[-9000:])
    summary = json.loads((folder / "summary.json").read_text())
    assert status == (
        10 if summary["saved_step"] == summary["steps"] else 1
    )  # Some files have no checkpoints.
    assert "operator" in summary["reason"] and summary["lost_steps"] == []
    assert summary["digests"]["compared"] >= digests and summary["digests"]["unequal"] == 0
    assert [failure["healed"] for failure in summary["failures"]] == [True]
    return summary, [one["start"] for one in restarts()], output.read_text()
