"""``torchrun ... -m torchft_plus.titan --job.config_file run.toml [--section.key value]...``

Since torchtitan 0.3, ``--module MODULE --config FUNCTION`` names a recipe, with or without a run file. See
docs/torchtitan.md.
"""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Sequence

from lighthouse.common import exit_status
from torchft_plus.core.config import ConfigError
from torchft_plus.core.process import exit_report
from torchft_plus.core.process.verify_orders import stock_group_size
from torchft_plus.titan import compiler, program, versions
from torchft_plus.titan.adapters import complete, load_adapter
from torchft_plus.titan.check import check_checkpoint_folder, check_layout
from torchft_plus.titan.config import TitanConfig, read
from torchft_plus.titan.setup_errors import SetupError

_REPLICATE = "data_parallel_replicate_degree"


def main(arguments: Sequence[str] | None = None) -> int:
    """Train one rank of one replica group.

    Returns:
        The exit status: 0 when training has finished, or 2 if the run file, the command line, the environment or an
            installed version is invalid. In that case a message is printed to stderr and no step is taken.
            The same goes for 75, if the storage of the checkpoints keeps failing.
    """
    try:
        config, version = _read(sys.argv[1:] if arguments is None else arguments)
        adapter = load_adapter(version)
        unused = [adapter.settings(config)]
        for note in (*versions.warnings(), *config.warnings, *config.notes):
            print(f"torchft-plus: {note}", file=sys.stderr)
        # Imported late: these import torch, and configuration errors should be reported first.
        from torchft_plus.core.manager import surviving_rank
        from torchft_plus.core.manager.end import process_end
        from torchft_plus.core.manager.job import single_use
        from torchft_plus.core.manager.job.saves.storage_errors import StorageUnavailable
        from torchft_plus.titan.manager_setup import prepare_backend

        def train() -> None:
            # A trainer modifies its settings, so a rank that survives its group needs new ones for each incarnation.
            if unused:
                adapter.train(config, unused.pop())
            else:
                again, _ = _read(sys.argv[1:] if arguments is None else arguments)
                adapter.train(again, adapter.settings(again))

        # A single rank cannot hang, and may only be writing a seed checkpoint, which needs no Manager.
        if config.fault_tolerance.enable and int(os.environ["WORLD_SIZE"]) > 1:
            single_use.refuse_second_training(config.fault_tolerance.job_id, config.replica_name)
        prepare_backend(config)
        if config.fault_tolerance.enable and version < (0, 4):
            compiler.cache_chosen_attention()
        try:
            surviving_rank.run(train)
        except StorageUnavailable as error:
            print(f"torchft-plus: {error}", file=sys.stderr)
            process_end.report_unavailable(error)
            return exit_status.TRY_AGAIN
    except ConfigError as error:
        if isinstance(error, SetupError):
            traceback.print_exception(error.__cause__)
        print(f"torchft-plus: {error}", file=sys.stderr)
        exit_report.report(exit_status.REFUSED, str(error))
        return exit_status.REFUSED
    return 0


def _read(arguments: Sequence[str]) -> tuple[TitanConfig, tuple[int, int]]:
    version = versions.check_installed()
    config = read(arguments)
    for variable in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT"):
        if not os.environ.get(variable):
            raise ConfigError(f"{variable} is not set: start this module with torchrun.")
    import torch  # Imported late, so that run file errors are reported first.

    has_gpu = torch.cuda.is_available()
    config = complete(read(arguments, has_gpu=True) if has_gpu else config, version)
    if ranks := stock_group_size():  # The file describes one group, and the stock job replicates it.
        degree = (
            config.tables.get("parallelism", {}).get(_REPLICATE, 1) * int(os.environ["WORLD_SIZE"]) // ranks
        )
        replicated = [*arguments, f"--parallelism.{_REPLICATE}", str(degree)]
        config = complete(read(replicated, has_gpu=has_gpu), version)
    check_layout(config, version, int(os.environ["WORLD_SIZE"]))
    check_checkpoint_folder(config, version)
    return config, version


if __name__ == "__main__":
    program.is_users_script = False
    sys.exit(main())
