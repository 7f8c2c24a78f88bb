"""The fixture ``shared``: a reference run happens once in a test run, whichever workers need it."""

import fcntl
import hashlib
import os
import pickle
import shutil

import pytest


class SharedRuns:
    def __init__(self, root):
        self._root = root
        root.mkdir(parents=True, exist_ok=True)

    def __call__(self, key, make):
        """Return ``make(folder)``, or a copy of what an earlier call with this ``repr(key)`` returned.

        The folder is new, and read-only afterwards. If ``make`` raises, the next caller tries again.
        """
        folder = self._root / hashlib.sha256(repr(key).encode()).hexdigest()[:12]
        result = folder.with_suffix(".pickle")
        with folder.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not result.exists():
                shutil.rmtree(folder, ignore_errors=True)
                folder.mkdir()
                result.write_bytes(pickle.dumps(make(folder)))
        return pickle.loads(result.read_bytes())


@pytest.fixture(scope="session")
def shared(tmp_path_factory):
    own = tmp_path_factory.getbasetemp()
    return SharedRuns((own.parent if "PYTEST_XDIST_WORKER" in os.environ else own) / "shared")
