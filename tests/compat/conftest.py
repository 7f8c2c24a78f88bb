"""What earlier releases wrote changes rarely, so these tests are left out of the quick tier."""

import pytest


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.slow)
