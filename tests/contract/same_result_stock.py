"""The oracle: the recipe as a plain DDP or FSDP2 job, for torchrun."""

import contextlib
import runpy
from pathlib import Path

import torch
import torch.distributed as dist

# With --run-path, torchrun does not put the script's folder on sys.path.
recipe = runpy.run_path(str(Path(__file__).with_name("same_result_recipe.py")))["Recipe"]()
sharded, accumulate = recipe.options.get("fsdp"), recipe.accumulate
model = recipe.model if sharded else torch.nn.parallel.DistributedDataParallel(recipe.model)
loader, losses = recipe.make_loader(dist.get_rank(), dist.get_world_size()), []
for epoch in range(recipe.epochs):
    for part in (loader.sampler, loader.dataset):
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)
    batches = list(loader)
    for first in range(0, len(batches), accumulate):
        some, tokens, total = batches[first : first + accumulate], None, torch.zeros(())
        if recipe.options.get("tokens"):
            count = sum((labels != -100).sum() for _, labels in some)
            dist.all_reduce(count)
            tokens = float(count) / dist.get_world_size()
        for batch in some:
            with contextlib.nullcontext() if sharded or batch is some[-1] else model.no_sync():
                loss = recipe.loss(model, batch, tokens)
                recipe.scaler.scale(loss).backward()
            total += loss.detach()
        dist.all_reduce(total)
        losses.append(float(total))
        recipe.update(recipe.optimizer)
result = recipe.result()
if dist.get_rank() == 0:
    torch.save({"state": result, "losses": losses}, recipe.folder / "result.pt")
# The process group is not destroyed, because it must outlive DDP: see same_result_job.py.
