"""Runs a script or module that imports torchft, unmodified, on torchft_plus.

python -m torchft_plus.compat script.py [arguments]
torchrun ... -m torchft_plus.compat script.py [arguments]
python -m torchft_plus.compat -m package.module [arguments]

Or make `import torchft` and the `torchft_lighthouse` command resolve to torchft_plus in this whole environment:

python -m torchft_plus.compat --install
python -m torchft_plus.compat --uninstall
"""

from __future__ import annotations

import runpy
import sys
from pathlib import Path

from lighthouse.common import strict_paths
from torchft_plus.compat.alias import install
from torchft_plus.compat.spawned import follow


def main() -> int:
    """Run the script or module like ``python``. Return 2 if the command line is wrong."""
    arguments = sys.argv[1:]
    if not arguments or arguments[0] in ("-h", "--help"):
        print((__doc__ or "").strip())
        return 0 if arguments else 2
    if arguments in (["--install"], ["--uninstall"]):
        return _change_environment(arguments[0])
    install()
    if arguments[0] == "-m":
        if len(arguments) < 2:
            print("-m needs the name of a module", file=sys.stderr)
            return 2
        sys.argv = arguments[1:]
        follow(module=arguments[1])
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
        return 0
    script = Path(arguments[0])
    if not strict_paths.exists(script):
        print(f"there is no script {arguments[0]!r}", file=sys.stderr)
        return 2
    sys.argv = arguments
    sys.path.insert(0, str(script.resolve().parent))
    follow(path=str(script.resolve()))
    runpy.run_path(str(script), run_name="__main__")
    return 0


def _change_environment(flag: str) -> int:
    from torchft_plus.compat import (
        environment,
    )  # Imported late, because it imports the Lighthouse's server, which scripts do not need.

    verb, change = (
        ("wrote", environment.install) if flag == "--install" else ("removed", environment.uninstall)
    )
    try:
        print("\n".join(f"{verb} {path}" for path in change()) or "the alias is not installed")
    except OSError as error:
        print(f"{flag} failed: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
