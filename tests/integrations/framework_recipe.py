"""One small training recipe that every framework runs, and the same recipe in plain torch."""

import torch
from transformers import GPT2Config, GPT2LMHeadModel

SAMPLES, BATCH, ACCUMULATE, SEED, CLIP = 44, 2, 2, 3, 0.5
STEPS_PER_EPOCH = 6
"""With two ranks: 11 batches, so the last step of an epoch has one."""


def make_model():
    torch.manual_seed(0)
    dropouts = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
    sizes = {"vocab_size": 32, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2}
    return GPT2LMHeadModel(GPT2Config(**sizes, **dropouts, bos_token_id=0, eos_token_id=0))


def make_data(masked, samples=SAMPLES, seed=1):
    """With ``masked``, the samples have different numbers of labels."""
    tokens = torch.randint(32, (samples, 8), generator=torch.Generator().manual_seed(seed))
    labels = tokens.clone()
    for index in range(samples if masked else 0):
        labels[index, : index % 6] = -100
    return [{"input_ids": one, "labels": other} for one, other in zip(tokens, labels, strict=True)]


def make_optimizer(model):
    # A large eps keeps rounding errors in gradients near zero from becoming whole updates.
    return torch.optim.AdamW([one for one in model.parameters() if one.requires_grad], 0.01, eps=1e-3)


def make_scheduler(optimizer, ticks=1):
    """``ticks`` is the number of scheduler steps for each optimizer step."""
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda tick: 0.97 ** (tick / ticks))


def deal_batches(order, world):
    """Return the indices of each rank as under Accelerate: whole batches in turn, filled up from the start."""
    order += order[: -len(order) % (world * BATCH)]
    return torch.tensor(order).view(-1, world, BATCH).transpose(0, 1).flatten(1).tolist()


def plain_torch(ranks_by_step, world, by_tokens, in_batches=False):
    """Return the weights and losses of one process that trains on the batches of the given ranks in each step.

    The samples are split as by ``DistributedSampler``, or with ``in_batches`` as by Accelerate.
    """
    model, data, losses = make_model(), make_data(by_tokens), []
    optimizer = make_optimizer(model)
    scheduler = make_scheduler(optimizer)
    steps = []
    while len(steps) < len(ranks_by_step):
        epoch = steps[-1][0] + 1 if steps else 0
        loaders = []
        for rank in range(world):
            sampler = torch.utils.data.DistributedSampler(data, world, rank, seed=SEED)
            sampler.set_epoch(epoch)
            if in_batches:
                order = torch.randperm(len(data), generator=torch.Generator().manual_seed(SEED + epoch))
                sampler = deal_batches(order.tolist(), world)[rank]
            loaders.append(list(torch.utils.data.DataLoader(data, BATCH, sampler=sampler)))
        starts = range(0, len(loaders[0]), ACCUMULATE)
        steps += [(epoch, [one[start : start + ACCUMULATE] for one in loaders]) for start in starts]
    for ranks, (_, by_rank) in zip(ranks_by_step, steps, strict=False):
        batches = [batch for rank in ranks for batch in by_rank[rank]]
        counts = [(batch["labels"][:, 1:] != -100).sum() for batch in batches]
        labels = sum(
            (batch["labels"] != -100).sum() for batch in batches
        )  # For GPT-2, Trainer divides by these.
        shares = [count / labels if by_tokens else 1 / ACCUMULATE / len(ranks) for count in counts]
        loss = sum(model(**batch).loss * share for batch, share in zip(batches, shares, strict=True))
        optimizer.zero_grad()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), CLIP)
        optimizer.step()
        scheduler.step()
        losses.append(loss.item())
    return dict(model.named_parameters()), losses
