"""A loop with Accelerate. As in Accelerate's examples, it saves the model before ``end_training``."""

import contract_recipe as recipe
import safetensors.torch
import torch


def train(probe):
    from accelerate.utils import ProjectConfiguration

    from torchft_plus.integrations.accelerate import Accelerator

    project = ProjectConfiguration(probe.save_to, automatic_checkpoint_naming=True, total_limit=recipe.KEEP)
    accelerator, model = Accelerator(cpu=True, project_config=project), recipe.Regressor()
    if probe.options.get("scaler"):
        recipe.give_scaler(accelerator)
    probe.training_begins(accelerator.manager)
    probe.hand_over("before", lambda: accelerator.is_main_process, accelerator.wait_for_everyone)
    loader = _equal_batches(accelerator.num_processes)
    model, optimizer, loader = accelerator.prepare(model, recipe.make_optimizer(model), loader)
    accelerator.load_state(probe.options.get("named", {"path": None})["path"])
    if steps := probe.options.get("own_steps"):
        _train_by_own_counter(probe, accelerator, model, optimizer, loader, steps)
    else:
        _train_and_save(probe, accelerator, model, optimizer, loader)
    if accelerator.is_main_process or not probe.options.get("saves_on_main_only"):
        accelerator.save_model(model, f"{probe.save_to}/final")
    probe.hand_over("after", lambda: accelerator.is_main_process, accelerator.wait_for_everyone)
    accelerator.end_training()
    probe.own_code(accelerator.is_main_process)


def _equal_batches(ranks):
    """Accelerate deals out whole batches, so each must come once for every rank."""
    dataset = recipe.make_loader(ranks).dataset
    order = torch.arange(len(dataset)).view(-1, recipe.BATCH, ranks).transpose(1, 2)
    return torch.utils.data.DataLoader(dataset, recipe.BATCH, sampler=order.flatten().tolist())


def _train_and_save(probe, accelerator, model, optimizer, loader):
    for _ in loader.epochs(recipe.EPOCHS):
        for batch in loader:
            _step(accelerator, model, optimizer, batch)
            calls_save = accelerator.is_main_process or not probe.options.get("saves_on_main_only")
            if accelerator.completed_steps % recipe.SAVE_EVERY == 0 and calls_save:
                accelerator.save_state()
            probe.step_ended()
            if accelerator.check_trigger():
                probe.note("scale", scale=accelerator.scaler.get_scale())
                return
            if probe.asks_to_stop():
                accelerator.set_trigger()


def _train_by_own_counter(probe, accelerator, model, optimizer, loader, steps):
    """The loop of a script that has not been ported. After a restart its counter begins at zero."""
    counted = 0
    for batch in (batch for _ in range(recipe.EPOCHS) for batch in loader):
        _step(accelerator, model, optimizer, batch)
        counted += 1
        probe.step_ended()
        if counted == steps:
            break
    probe.note("counted", steps=counted)


def _step(accelerator, model, optimizer, batch):
    accelerator.backward(model(*batch)["loss"])
    optimizer.step()
    optimizer.zero_grad()


def checkpoints(output):
    return {int(path.name.rpartition("_")[2]): path for path in output.glob("checkpoints/checkpoint_*")}


def final_weights(output):
    return safetensors.torch.load_file(output / "final/model.safetensors")


def expected_weights(job):
    return recipe.plain_torch()
