"""``--part`` divides the tests without losing or repeating one."""

import pytest

TESTS = """
import pytest

@pytest.fixture(scope="module", params=range(6))
def job(request):
    return request.param

def test_first(job): ...
def test_second(job): ...

@pytest.mark.parametrize("case", range(20))
def test_alone(case): ...
"""


def collect(pytester, *arguments):
    lines = pytester.runpytest("-p", "parts", "--collect-only", "-q", *arguments).outlines
    return [line.partition("::")[2] for line in lines if "::" in line]


def test_each_test_is_in_one_part_with_those_that_share_its_fixture(pytester):
    pytester.makepyfile(TESTS)
    parts = [collect(pytester, f"--part={number}/3") for number in (1, 2, 3)]
    assert all(parts)
    assert sorted(name for part in parts for name in part) == sorted(collect(pytester))
    for part in parts:
        assert all((f"test_first[{job}]" in part) == (f"test_second[{job}]" in part) for job in range(6))


@pytest.mark.parametrize("text", ["0/3", "4/3", "3", "a/b"])
def test_a_wrong_part_is_refused(pytester, text):
    pytester.runpytest("-p", "parts", f"--part={text}").stderr.fnmatch_lines(["*is not K/N*"])
