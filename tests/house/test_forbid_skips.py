"""In CI a test that skips unexpectedly fails."""

import pytest

SKIPS = {
    "call": "def test_it(): pytest.skip({reason!r})",
    "mark": "@pytest.mark.skipif(True, reason={reason!r})\ndef test_it(): pass",
    "fixture": "@pytest.fixture\ndef tool(): pytest.skip({reason!r})\ndef test_it(tool): pass",
    "module": "pytest.importorskip('no_such_package', reason={reason!r})",
}


@pytest.mark.parametrize("skip", SKIPS.values(), ids=SKIPS)
@pytest.mark.parametrize(
    ("options", "reason", "fails"),
    [
        (["--forbid-skips"], "etcd not found", True),
        (["--forbid-skips"], "needs an NVIDIA or AMD GPU", False),
        ([], "etcd not found", False),
    ],
)
def test_only_an_unexpected_skip_fails(pytester, monkeypatch, skip, options, reason, fails):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makepyfile(
        test_skips="import pytest\n" + skip.format(reason=reason), test_passes="def test_it(): pass"
    )
    result = pytester.runpytest("-p", "support.forbid_skips", *options)
    assert (result.ret != 0) == fails
    assert ("skipped" in result.parseoutcomes()) != fails
