"""``python -m fuzz.rank SCRIPT``: runs a generated script, with the bug that the environment plants."""

import faulthandler
import runpy
import signal
import sys

from fuzz.planted import plant_from_environment

if __name__ == "__main__":
    faulthandler.register(signal.SIGUSR1, all_threads=True)
    plant_from_environment()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
