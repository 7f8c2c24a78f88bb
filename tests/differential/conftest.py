import pytest


@pytest.fixture(scope="session")
def player(shared):
    from differential.play import Player  # It imports torch, which collecting the cases does not need.

    return Player(shared)
