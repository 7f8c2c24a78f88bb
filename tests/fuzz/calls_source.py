"""The lines by which a loop without a wrapper reduces its gradients."""

from __future__ import annotations

from fuzz.features import Loop
from fuzz.writer import Writer


def write_reduction(out: Writer, loop: Loop, flavour: str) -> None:
    if flavour == "plain":
        out.add("seat.average(step, nets, buffers=False)")
        return
    out.add("reduced = [one for one in parameters if one.grad is not None]")
    if flavour == "ddp":
        with out.block("for one in reduced:"):
            # torch's DDP also divides first, because a sum in float16 may overflow where the average does not.
            out.add("one.grad /= dist.get_world_size()", "dist.all_reduce(one.grad)")
        return
    op = "" if loop.calls.op == "avg" else ", reduce_op=ReduceOp.SUM"
    if loop.calls.how in ("flat", "twice", "timeout"):
        out.add("flat = torch.cat([one.grad.reshape(-1) for one in reduced])")
        out.add(f"work = manager.allreduce(flat{op})")
        out.add(
            {"flat": "work.wait()", "twice": "work.wait()"}.get(
                loop.calls.how, "work.wait(timedelta(milliseconds=2))"
            )
        )
    elif loop.calls.how == "future":
        out.add(f"futures = [manager.allreduce(one.grad{op}).get_future() for one in reduced]")
        out.add("torch.futures.wait_all(futures)")
    elif loop.calls.how == "each":
        with out.block("for one in reduced:"):
            out.add(f"manager.allreduce(one.grad{op}).wait()")
    else:
        with out.block("for one in reduced:"):
            out.add(f"manager.allreduce(one.grad{op})")
    if loop.calls.use == "before":
        write_use_of_results(out, loop)


def write_use_of_results(out: Writer, loop: Loop) -> None:
    if loop.calls.how not in ("flat", "twice", "timeout"):
        return
    if loop.calls.how == "twice":
        out.add("seen = float(flat.sum())  # logged", "work.wait()")
    out.add("at = 0")
    with out.block("for one in reduced:"):
        out.add(
            "one.grad.copy_(flat[at : at + one.numel()].view_as(one))",
            "at += one.numel()",
        )
