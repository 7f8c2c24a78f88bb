import pytest


@pytest.fixture
def as_patched(monkeypatch):
    """Show sizes and ranks as ``--patch-trainers`` does. Return the list of the reservations' codes."""
    from torchft_plus.core.manager.job.events import JobEvents
    from torchft_plus.integrations.common.public_sizes import SIZES, PublicSizes

    for name, value in (vars(PublicSizes()) | {"is_enabled": True}).items():
        monkeypatch.setattr(SIZES, name, value)
    codes = []
    monkeypatch.setattr(JobEvents, "warn", lambda _, text, found=None: found and codes.append(found.code))
    return codes
