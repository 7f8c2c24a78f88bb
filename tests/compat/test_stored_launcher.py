"""The restart policy's decisions in the ``launcher.json`` of 0.2.0 are restored completely."""

import json
import os
import subprocess
import sys

from support.releases import checkout
from torchft_plus.config.restarts import RestartOptions
from torchft_plus.launch.policy import interface as events
from torchft_plus.launch.policy.core import RestartPolicy

NOW_MS = 10**7


def make_policy():
    options = RestartOptions(max_host_failures=1, max_run_failures=9)
    limits = events.Limits(options, stop_grace_ms=10**6, min_replicas=1, busy_timeout_ms=10**6)
    return RestartPolicy("abc", 2, "1234", limits)


def leaves(value, path=""):
    if not isinstance(value, dict):
        return {path: value}
    return {name: leaf for key, item in value.items() for name, leaf in leaves(item, f"{path}/{key}").items()}


def test_a_crash_and_a_drain_that_the_release_saved_are_restored(tmp_path):
    paths = [checkout("a05e62d"), os.path.dirname(os.path.dirname(__file__))]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, paths))}
    saved = json.loads(
        subprocess.check_output([sys.executable, __file__], cwd=tmp_path, env=environment, timeout=100)
    )
    policy = make_policy()
    assert all(saved[key] != policy.save(0)[key] for key in ("placement", "budget", "groups"))
    policy.restore(saved, 0, NOW_MS)
    then, now = leaves(saved), leaves(json.loads(json.dumps(policy.save(0))))
    assert {name: now.get(name, "missing") for name in then} == then


if __name__ == "__main__":
    policy = make_policy()
    for event in (
        *map(events.HostUp, "1234"),
        *map(events.Progressed, "abc"),
        events.RankExited("a", 0, 1, False, False),
        events.GroupGone("a", False),
        events.Drained("b"),
        *(events.RankExited("b", rank, 0, False, False) for rank in range(2)),
        events.GroupGone("b", False),
    ):
        policy.handle(event, NOW_MS)
        policy.tick(NOW_MS)
    print(json.dumps(policy.save(0)))
