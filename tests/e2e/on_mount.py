"""Runs each process of a TorchTitan job on a host of ``netfs``. The working folder holds the mounts and the folder "shared".

As a script, it is the launcher. As a module, it has the recipe.
"""

import os
import runpy
import socket
import sys

from support import forks, netfs


def recipe():
    from tiny_recipe import recipe

    host = f"host-{os.environ.get('REPLICA_ID', '')[-1:]}"
    if "RANK" in os.environ and "REPLICA_ID" in os.environ and socket.gethostname() != host:
        netfs.become_host(host, "shared")
    return recipe()


if __name__ == "__main__":
    netfs.become_host("host-launcher", "shared")
    sys.argv[0] = forks.LAUNCHER
    runpy.run_path(forks.LAUNCHER, run_name="__main__")
