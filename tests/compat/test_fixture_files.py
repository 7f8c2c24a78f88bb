"""The fixtures are small, and do not name the folders of the machine that wrote them."""

import gzip
import re
import sys
import tarfile

import pytest
from support.releases import ROOT, stored_since
from support.stored_forms import FIXTURES, form_of, one_of_each_form

LOCAL = ("/tmp/", "/home/", "/root/", "/Users/", "site-packages", f"{ROOT}/", f"{sys.prefix}/")


def contents(path):
    """Yield the name and the bytes of a file, or of each file in an archive. ``torch.save`` does not compress."""
    if path.suffix == ".xz":
        with tarfile.open(path) as tar:
            yield from (
                (f"{path.name}/{one.name}", tar.extractfile(one).read()) for one in tar if not one.isdir()
            )
    else:
        yield path.name, gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()


@pytest.mark.parametrize("release", stored_since("0.3.0"))
def test_fixtures_are_small_and_have_no_local_paths(release):
    files = [path for path in (ROOT / "tests/compat/fixtures" / release).rglob("*") if path.is_file()]
    local = re.compile("|".join(map(re.escape, LOCAL)).encode())
    assert files
    assert [path.name for path in files if path.stat().st_size > 50_000] == []
    assert [name for path in files for name, data in contents(path) if local.search(data)] == []


def test_a_new_key_makes_a_new_form_and_new_numbers_do_not():
    archive = "titan04_plain.tar.xz"
    before, same, after = (form_of(FIXTURES / one / archive, "dump") for one in ("0.5.0", "0.6.0", "0.7.0"))
    assert before == same
    assert {name for _, name in same ^ after} == {"virtual_groups"}
    cases = one_of_each_form(("0.5.0", "0.6.0", "0.7.0"), archive, "dump")
    assert [(*case.values, len(case.marks)) for case in cases] == [("0.6.0", 1), ("0.7.0", 0)]
