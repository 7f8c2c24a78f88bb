"""A plain PyTorch loop with ``save_checkpoint``."""

import contract_recipe as recipe
import safetensors.torch
import torch.distributed as dist

import torchft_plus as ft


def train(probe):
    manager, model = start(probe)
    loader = recipe.make_loader(manager.data_world_size())
    model, optimizer, loader = ft.prepare(manager, model, recipe.make_optimizer(model), loader)
    resume(probe, manager)
    for _ in loader.epochs(recipe.EPOCHS):
        for step in loader.steps():
            for batch in step:
                probe.point("batch")
                model(*batch)["loss"].backward()
            optimizer.step()
            after_step(probe, manager)
    finish(probe, manager)


def start(probe):
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    manager = ft.Manager()
    probe.training_begins(manager)
    return manager, recipe.Regressor()


def resume(probe, manager):
    named = probe.options.get("named")
    manager.load_checkpoint(named["path"] if named else f"{probe.save_to}/checkpoints")


def after_step(probe, manager):
    if manager.current_step() % recipe.SAVE_EVERY == 0:
        manager.save_checkpoint(f"{probe.save_to}/checkpoints", keep=recipe.KEEP)
    probe.step_ended()


def finish(probe, manager):
    manager.save_checkpoint(f"{probe.save_to}/final")
    manager.shutdown()
    probe.own_code(manager.is_writer())


def checkpoints(output):
    return {int(path.name.split("-")[1]): path for path in sorted(output.glob("checkpoints/step-*"))}


def final_weights(output):
    (file,) = output.glob(f"final/step-{recipe.STEPS}-*/rank-0.safetensors")
    return recipe.by_parameter_name(safetensors.torch.load_file(file))


def expected_weights(job):
    return recipe.plain_torch()
