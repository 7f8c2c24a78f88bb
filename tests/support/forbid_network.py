"""Runs the tests offline, and fails a test if ``network_guard.py`` has refused an address to one of its processes."""

import os
import tempfile

import pytest

from support import offline

_LOG = pytest.StashKey()


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    leads_workers = config.getoption("numprocesses", None) and not hasattr(config, "workerinput")
    if leads_workers:
        # Each worker needs the machine's network for set-up, and so cuts itself off.
        os.environ.update(offline.SWITCHES)
        return
    log = tempfile.NamedTemporaryFile("r", prefix="test-network-")  # noqa: SIM115
    config.add_cleanup(log.close)
    os.chmod(log.name, 0o622)  # A test may run a process as another user.
    config.stash[_LOG] = log
    offline.cut_off(log.name)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    report = yield
    refusals = item.config.stash[_LOG].read()
    if not refusals:
        return report
    if report.failed:
        report.sections.append(("Refused addresses", refusals))
    else:
        report.outcome = "failed"
        report.longrepr = refusals
        vars(report).pop("wasxfail", None)  # pytest would not count the failure.
    return report
