"""The restart policy's decisions in the ``launcher.json`` of a release are restored completely."""

import json

import pytest
from support.releases import ROOT, stored_since

from torchft_plus.core.config.restarts import RestartOptions
from torchft_plus.core.launch.policy import interface as events
from torchft_plus.core.launch.policy.restart_policy import RestartPolicy

NOW_MS = 10**7


def make_policy(hosts="1234"):
    options = RestartOptions(max_host_failures=1, max_run_failures=9)
    limits = events.Limits(options, stop_grace_ms=10**6, min_replicas=1, busy_timeout_ms=10**6)
    return RestartPolicy("abc", 2, hosts, limits)


def leaves(value, path=""):
    if not isinstance(value, dict):
        return {path: value}
    return {name: leaf for key, item in value.items() for name, leaf in leaves(item, f"{path}/{key}").items()}


def assert_restored(saved):
    policy = make_policy(hosts=list(saved["placement"]["hosts"]))
    policy.restore(saved, 0, NOW_MS)
    then, now = leaves(saved), leaves(json.loads(json.dumps(policy.save(0))))
    assert {name: now.get(name, "missing") for name in then} == then


def test_a_crash_and_a_drain_that_the_release_saved_are_restored():
    saved = json.loads((ROOT / "tests/compat/fixtures/0.2.0/launcher_policy.json").read_text())
    policy = make_policy()
    assert all(saved[key] != policy.save(0)[key] for key in ("placement", "budget", "groups"))
    assert_restored(saved)


@pytest.mark.parametrize("release", stored_since("0.7.0"))
def test_the_repairs_that_the_release_saved_are_restored(release):
    saved = json.loads((ROOT / "tests/compat/fixtures" / release / "launcher_repairs.json").read_text())
    group = saved["groups"]["a"]
    assert group["restarted_for_link"] and group["incarnation"]["suspicion"]["needs_host"]
    assert_restored(saved)
