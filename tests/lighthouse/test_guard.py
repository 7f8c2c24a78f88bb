"""The guard of a real Lighthouse admits only callers that prove they have the whole token."""

from __future__ import annotations

import pytest
from run_security import TOKEN

from lighthouse.calls import LighthouseRefused, fetch_status
from lighthouse.common.security import Security
from lighthouse.server.threaded import LighthouseServer


@pytest.mark.parametrize("security", [None, Security(TOKEN)])
def test_a_matching_token_is_accepted(security: Security | None) -> None:
    with LighthouseServer("127.0.0.1:0", security=security) as server:
        assert fetch_status(server.address(), security=security).jobs == []


def test_an_insecure_lighthouse_needs_no_token_but_proves_its_own() -> None:
    with LighthouseServer("127.0.0.1:0", insecure=True) as server:
        for security in (Security(), Security.resolve()):
            assert fetch_status(server.address(), security=security).jobs == []
        with pytest.raises(LighthouseRefused, match="TORCHFT_PLUS_TOKEN"):
            fetch_status(server.address(), security=Security(TOKEN))


@pytest.mark.parametrize(("wanted", "shown"), [(TOKEN, ""), (TOKEN, TOKEN[:16]), ("", TOKEN), ("", "")])
def test_a_different_token_is_refused_and_logged(
    wanted: str, shown: str, caplog: pytest.LogCaptureFixture
) -> None:
    with (
        LighthouseServer("127.0.0.1:0", security=Security(wanted)) as server,
        pytest.raises(LighthouseRefused),
    ):
        fetch_status(server.address(), security=Security(shown))
    assert "was refused" in caplog.text
