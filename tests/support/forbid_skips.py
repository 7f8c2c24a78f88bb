"""``--forbid-skips``: a skipped test fails, so that a missing program or package cannot leave CI green."""

import re

import pytest

EXPECTED = re.compile(
    "needs an NVIDIA or AMD GPU|this machine has a GPU|no IPv6|this kernel has no |came with torchtitan 0.3"
)
"""Reasons that no installation can remove: hardware, the kernel, and features that an older torchtitan lacks."""


def pytest_addoption(parser):
    parser.addoption("--forbid-skips", action="store_true", help="fail tests that skip unexpectedly")


def _fail_if_skipped(report, config):
    if config.getoption("--forbid-skips") and report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2]
        if not EXPECTED.search(reason):
            report.outcome, report.longrepr = "failed", f"Unexpected skip with --forbid-skips. {reason}"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return _fail_if_skipped((yield), item.config)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(collector):
    return _fail_if_skipped((yield), collector.config)
