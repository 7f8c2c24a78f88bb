"""A DiLoCo loop with ``save_checkpoint``. A step is a sync."""

import contract_plain as plain
import contract_recipe as recipe

import torchft_plus as ft

checkpoints, final_weights = plain.checkpoints, plain.final_weights


def train(probe):
    manager, model = plain.start(probe)
    inner, outer = recipe.make_diloco_optimizers(model)
    diloco = ft.DiLoCo(manager, [model], inner, outer, sync_every=recipe.INNER_STEPS)
    plain.resume(probe, manager)
    with diloco:
        while manager.current_step() < recipe.STEPS:
            before = manager.last_outcome
            for batch in recipe.window(manager.current_step()):
                recipe.step(model, inner, batch)
                if manager.last_outcome is not before:  # A returning group's first window may end early.
                    break
            plain.after_step(probe, manager)
    plain.finish(probe, manager)


def expected_weights(job):
    return recipe.plain_torch_diloco()
