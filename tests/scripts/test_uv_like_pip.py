"""uv installs from where pip would."""

import os
import subprocess
import sys

import pytest
from uv_like_pip import read_settings, variables_for


@pytest.mark.slow
def test_pips_files_and_variables_reach_uv_with_pips_precedence(tmp_path):
    file = tmp_path / "pip.conf"
    file.write_text(
        "[install]\nindex-url = file:///install?a=b\n"
        "[global]\nindex-url = file:///global\ncert = /global.pem\nextra-index-url =\n  file:///a\n  file:///b\n"
        "[download]\nindex-url = file:///download\n"
    )
    given = {"PIP_CONFIG_FILE": str(file), "PIP_CERT": "/variable.pem", "PIP_FIND_LINKS": "/one /two"}
    command = [sys.executable, "-m", "pip", "config", "list"]
    listing = subprocess.check_output(
        command, env={"PATH": os.environ["PATH"], **given}, text=True, timeout=100
    )
    expected = {
        "UV_INDEX_URL": "file:///install?a=b",
        "UV_EXTRA_INDEX_URL": "file:///a file:///b",
        "UV_FIND_LINKS": "/one,/two",
        "SSL_CERT_FILE": "/variable.pem",
    }
    assert variables_for(read_settings(listing)).items() >= expected.items()
