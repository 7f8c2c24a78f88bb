"""A loop as source: with torchft_plus ("ours"), as plain torch for one process ("plain"), with torch's DDP ("ddp").

Where the flavours differ: "ours" has a Manager, "plain" says ``seat.average`` where gradients are averaged and
``seat.commits(step)`` where a step may be refused, "ddp" has torch's wrapper.
"""

from __future__ import annotations

from fuzz.calls_source import write_reduction, write_use_of_results
from fuzz.features import Loop
from fuzz.model_source import has_counter, value_of, write_model
from fuzz.optimizers import OPTIMIZERS, SCHEDULERS, UNUSUAL
from fuzz.writer import Writer

FLAVOURS = ("ours", "plain", "ddp")
TIMEOUT_S = 24
_TOUCHES = {
    "adaptive": "one.grad.mul_((0.05 * (one.norm() + 1e-3) / (one.grad.norm() + 1e-6)).clamp(max=1))",
    "decay": "one.grad.add_(one, alpha=0.05)",
    "shrink": "one.mul_(0.995)",
}


def source(loop: Loop, flavour: str) -> str:
    """The whole script."""
    return _Script(loop, flavour).text()


class _Script:
    def __init__(self, loop: Loop, flavour: str) -> None:
        self._loop = loop
        self._flavour = flavour
        self._ours = flavour == "ours"
        self._plain = flavour == "plain"
        self._ddp = flavour == "ddp"
        self._out = Writer()
        self._names = ["model"] if loop.model.towers == 1 else ["left", "right"]
        self._calls = loop.style == "calls"
        self._layout = loop.layout if self._ours else ""
        self._process_group = self._layout not in ("", "seeds", "experts")
        self._index = "index" if self._ours and loop.stream else "step"
        """The variable that selects the batch."""
        self._committed = {"ours": "manager.committed", "plain": "seat.commits(step)", "ddp": "True"}[flavour]
        self._wrapped_optimizer = self._ours and not (self._calls and loop.calls.vote != "optimizer")

    def text(self) -> str:
        out = self._out
        out.add(f'"""Seed {self._loop.seed}: {self._loop.describe()}"""', "")
        out.add(
            "import contextlib", "import copy", "import dataclasses", "from datetime import timedelta", ""
        )
        out.add("import torch", "import torch.distributed as dist", "import torch.utils.checkpoint")
        out.add("from torch import nn", "from torch.distributed import ReduceOp")
        out.add("from torch.optim import lr_scheduler as S")
        out.add("from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn", "")
        if self._process_group:
            out.add(
                "from torch.distributed.fsdp import fully_shard",
                "from torch.distributed.optim import ZeroRedundancyOptimizer",
                "from torch.distributed.tensor import init_device_mesh, parallel",
            )
        out.add("from fuzz import stream, unusual", "from fuzz.seat import Seat")
        if self._ours:
            out.add(
                "from torchft_plus import CommittedStream, DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo"
            )
        if self._ddp:
            out.add("from torch.nn.parallel import DistributedDataParallel")
        out.add("", "")
        write_model(out, self._loop)
        with out.block("def main(seat):"):
            self._setup()
            out.add("")
            if self._ours:
                with out.block("while seat.go_on(manager.current_step()):"):
                    self._iteration()
                out.add("manager.shutdown()")
            else:
                with out.block("for step in seat.steps():"):
                    self._iteration()
                if self._ddp:
                    out.add("seat.leave_process_group()")
        out.add("", "")
        if not self._plain:
            with out.block('if __name__ == "__main__":'):
                out.add("main(Seat())")
        return out.text()

    # --- before the loop ---------------------------------------------------------------------------------------------

    def _setup(self) -> None:
        out, loop = self._out, self._loop
        seed = "7 + seat.rank" if self._layout == "seeds" else "7"
        out.add(f"torch.manual_seed({seed})  # every group starts with the same parameters")
        if self._process_group:
            out.add('dist.init_process_group("gloo")')
        if self._ddp:
            out.add("seat.init_process_group()")
        for name in self._names:
            cast = "" if loop.model.dtype == "float32" else f".to(torch.{loop.model.dtype})"
            out.add(f"{name} = Net(){cast}")
        out.add(f"nets = nn.ModuleList([{', '.join(self._names)}])")
        if loop.frozen in ("start", "thaw"):
            with out.block("for net in nets:"):
                out.add("net.first.requires_grad_(False)")
        self._shard()
        self._setup_ema()
        if self._ours:
            self._setup_manager()
        self._setup_wrappers()
        self._setup_optimizers()
        self._setup_touch()
        if self._ours and loop.stream:
            out.add(
                f"data = CommittedStream(manager, stream.{loop.stream}(), epochs=None, groups={loop.groups}, "
                "reader_state_every=4)"
            )
        if loop.loss.scaler:
            out.add('scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, growth_interval=5)')
            if self._ours and loop.loss.scaler == "registered":
                out.add('manager.state.register_values("scaler", scaler.state_dict, scaler.load_state_dict)')

    def _shard(self) -> None:
        out = self._out
        if self._layout not in ("fsdp", "hsdp", "tp"):
            return
        shape = (
            '(2, 1), mesh_dim_names=("replicate", "shard")'
            if self._layout == "hsdp"
            else f"({self._loop.ranks},)"
        )
        out.add(f'mesh = init_device_mesh("cpu", {shape})')
        with out.block("for net in nets:"):
            if self._layout != "tp":
                out.add("fully_shard(net.first, mesh=mesh)", "fully_shard(net, mesh=mesh)")
            else:
                plan = '{"second": parallel.ColwiseParallel(), "third": parallel.RowwiseParallel()}'
                out.add(f"parallel.parallelize_module(net, mesh, {plan})")

    def _setup_touch(self) -> None:
        out = self._out
        kind, _, hook = self._loop.touch.partition(":")
        if not kind:
            return
        out.add("", "@torch.no_grad()")
        with (
            out.block("def touch(*_):"),
            out.block("for one in parameters:"),
            out.block("if one.requires_grad and one.grad is not None:"),
        ):
            out.add(_TOUCHES[kind])
        out.add("")
        if hook:
            out.add("inner[0].register_step_pre_hook(touch)")

    def _setup_ema(self) -> None:
        if self._loop.ema == "hand":
            self._out.add("average = copy.deepcopy(nets)")
        elif self._loop.ema:
            self._out.add("average = AveragedModel(nets, multi_avg_fn=get_ema_multi_avg_fn(0.9))")

    def _setup_manager(self) -> None:
        out, loop = self._out, self._loop
        callables = ""
        if loop.state == "callables":
            self._callables()
            callables = "load_state, save_state, "
        out.add(
            f"manager = Manager(ProcessGroupGloo(), {callables}min_replica_size=1, "
            f"timeout=timedelta(seconds={TIMEOUT_S}), digest_every=1)"
        )
        if loop.layout == "experts":
            out.add("manager.set_rank_local([net.head for net in nets])")
        if loop.weights:
            out.add(f"manager.set_weight({list(loop.weights)}[seat.group])")
        if loop.state == "callables":
            return
        local = _local(["recent"] if "local" in loop.model.buffers else [])
        for name in self._names:
            out.add(f'manager.state.register_module("{name}", {name}{local})')
        if loop.ema == "hook" and loop.model.module:
            out.add('manager.state.register_module("average", average, advanced_by_optimizer=True)')
        elif loop.ema == "hook":
            out.add(
                'manager.state.register_tensors("average", lambda: average.state_dict(keep_vars=True), '
                "advanced_by_optimizer=True)"
            )
        elif loop.ema:
            prefix = "" if loop.ema == "hand" else "module."
            own = [f"{prefix}{index}.recent" for index, _ in enumerate(self._names)]
            out.add(f'manager.state.register_module("average", average{_local(own if local else [])})')

    def _callables(self) -> None:
        out, loop = self._out, self._loop
        parts = {"nets": "nets", **({"average": "average"} if loop.ema else {})}
        parts |= {"scaler": "scaler"} if loop.loss.scaler else {}
        many = {"optimizers": "inner", **({"schedulers": "schedulers"} if loop.scheduler else {})}
        with out.block("def save_state():"):
            saved = [f'"{key}": {name}.state_dict()' for key, name in parts.items()]
            saved += [f'"{key}": [one.state_dict() for one in {name}]' for key, name in many.items()]
            out.add(f"return {{{', '.join(saved)}}}")
        out.add("")
        with out.block("def load_state(saved):"):
            out.add(*(f'{name}.load_state_dict(saved["{key}"])' for key, name in parts.items()))
            for key, name in many.items():
                with out.block(f'for one, state in zip({name}, saved["{key}"], strict=True):'):
                    out.add("one.load_state_dict(state)")
        out.add("")

    def _setup_wrappers(self) -> None:
        out, loop = self._out, self._loop
        where, _, backend = loop.model.compile.partition(":")
        backend = backend if self._ours else ""
        for name in self._names:
            inner = (
                f"nn.parallel.DistributedDataParallel({name})" if self._layout in ("ddp", "zero") else name
            )
            if backend and where == "model":
                inner = f'torch.compile({name}, backend="{backend}")'
            elif backend and where == "inplace":
                out.add(f'{name}.compile(backend="{backend}")')
            if self._plain or self._calls:
                out.add(f"{name}_forward = {inner}")
                continue
            if self._ours:
                options = ', buffers="local"' if "local" in loop.model.buffers else ""
                options += ", check_finite=True" if loop.check_finite else ""
                out.add(
                    f"replicated_{name} = DistributedDataParallel(manager, {inner}, bucket_cap_mb=0.0003{options})"
                )
            else:
                out.add(f"replicated_{name} = DistributedDataParallel({inner}, find_unused_parameters=False)")
            wrapped = f"replicated_{name}"
            if backend and where == "wrapper":
                wrapped = f'torch.compile({wrapped}, backend="{backend}")'
            out.add(f"{name}_forward = {wrapped}")
        if self._plain or self._calls:
            out.add("no_sync = contextlib.nullcontext")
            return
        out.add("")
        out.add("@contextlib.contextmanager")
        with out.block("def no_sync():"):
            wrappers = " ".join(f"replicated_{name}.no_sync()," for name in self._names).rstrip(",")
            with out.block(f"with {wrappers}:"):
                out.add("yield")
        out.add("")

    def _setup_optimizers(self) -> None:
        out, loop = self._out, self._loop
        out.add("parameters = list(nets.parameters())")
        out.add("heads = [one for net in nets for one in net.head.parameters()]")
        out.add("rest = [one for one in parameters if not any(one is other for other in heads)]")
        kind = (OPTIMIZERS | UNUSUAL)[loop.optimizer]
        if self._layout == "zero":
            name, _, options = kind.partition("({p}")
            kind = f"ZeroRedundancyOptimizer({{p}}, {name}{options}"
        if loop.optimizers == 2:
            made = [kind.format(p="heads"), kind.format(p="rest")]
        elif loop.added_group_at:
            made = [kind.format(p="heads")]
        elif loop.param_groups == 2:
            made = [kind.format(p='[{"params": heads, "lr": 0.02}, {"params": rest, "weight_decay": 0.02}]')]
        else:
            made = [kind.format(p="parameters")]
        out.add(f"inner = [{', '.join(made)}]")
        if self._wrapped_optimizer:
            names = ['"optimizer"'] if len(made) == 1 else ['"heads"', '"rest"']
            wrapped = [f"Optimizer(manager, inner[{i}], {name})" for i, name in enumerate(names)]
            out.add(f"optimizers = [{', '.join(wrapped)}]")
        else:
            out.add("optimizers = inner")
            if self._ours and loop.state == "registered":
                out.add('manager.state.register_optimizer("optimizer", inner[0])')
        if loop.scheduler:
            text = SCHEDULERS[loop.scheduler].format(o="one")
            which = "optimizers" if loop.scheduler_on == "wrapper" else "inner"
            out.add(f"schedulers = [{text} for one in {which}]")
        if loop.ema == "hook":
            out.add("inner[-1].register_step_post_hook(lambda *_: average.update_parameters(nets))")
        if loop.projection:
            out.add("")
            with (
                out.block("def project(*_):"),
                out.block("with torch.no_grad():"),
                out.block("for one in parameters:"),
            ):
                out.add("one.clamp_(-0.3, 0.3)")
            out.add("")
            if loop.projection == "hook":
                out.add("inner[-1].register_step_post_hook(project)")

    # --- an iteration ------------------------------------------------------------------------------------------------

    def _iteration(self) -> None:
        out, loop = self._out, self._loop
        begun = False
        if self._ours:
            out.add("step = manager.current_step()")
            self._point("begin")
            if loop.stream:
                out.add("index = next(data)")
            if self._calls and (loop.calls.vote != "optimizer" or loop.zero != "first"):
                out.add("manager.start_quorum()", "step = manager.current_step()")
                begun = True
        if loop.zero == "first":
            self._zero()
            if self._ours and not begun:
                out.add("step = manager.current_step()")
        elif loop.zero == "model":
            with out.block("for net in nets:"):
                out.add(f"net.zero_grad(set_to_none={loop.set_to_none})")
        self._changes()
        if loop.loss.tokens:
            self._count_tokens()
        self._point("forward")
        self._gradients()
        if self._calls:
            write_reduction(out, loop, self._flavour)
        elif self._plain:
            out.add("seat.average(step, nets)")
        if loop.loss.metric:
            self._metric_used()
        self._apply()
        self._after_step()
        if loop.zero == "last":
            self._zero()
        head = "manager" if self._ours else "step + 1"
        extra = ", average=average" if loop.ema else ""
        extra += ", scaler=scaler" if loop.loss.scaler else ""
        out.add(f"seat.record({head}, nets=nets, optimizers=inner{extra})")
        self._point("end")

    def _point(self, name: str) -> None:
        if self._ours and any(fault.point == name and fault.kind != "stop" for fault in self._loop.faults):
            self._out.add(f'seat.point("{name}", step)')

    def _zero(self) -> None:
        argument = "" if self._loop.set_to_none else "set_to_none=False"
        with self._out.block("for optimizer in optimizers:"):
            self._out.add(f"optimizer.zero_grad({argument})")
        if self._loop.added_group_at:  # what no optimizer has yet would add up
            self._out.add(f"nets.zero_grad({argument})")

    def _changes(self) -> None:
        """What a loop changes in the middle of a run."""
        out, loop = self._out, self._loop
        if loop.frozen in ("thaw", "freeze"):
            condition = "step >= 6" if loop.frozen == "thaw" else "step < 6"
            with out.block("for net in nets:"):
                out.add(f"net.first.requires_grad_({condition})")
        if loop.added_group_at:
            with out.block(f"if step >= {loop.added_group_at} and len(optimizers[0].param_groups) == 1:"):
                out.add('optimizers[0].add_param_group({"params": rest, "lr": 0.004})')
        if loop.replaced_at:
            with out.block(f'if step >= {loop.replaced_at} and not hasattr(model, "was_replaced"):'):
                out.add(
                    "torch.manual_seed(11)",
                    "model.head, model.was_replaced = nn.Linear(8, 2), True",
                    "model.head.to(next(nets.parameters()).dtype)",
                    "inner[0].param_groups[0]['params'] += list(model.head.parameters())",
                )

    def _count_tokens(self) -> None:
        """Each rank of the plain loop is weighted by its own count; with a process group ours uses the group's mean."""
        out, loop = self._out, self._loop
        out.add(f"tokens = sum(seat.rows({self._index}, micro) for micro in range({loop.loss.micro}))")
        if self._process_group:
            out.add("total = torch.tensor(tokens)", "dist.all_reduce(total)")
            out.add(f"tokens = total.item() / {loop.ranks}")
        out.add(f"{'manager' if self._ours else 'seat'}.set_weight(tokens)")

    def _gradients(self) -> None:
        out, loop = self._out, self._loop
        if loop.loss.sam:
            self._sam()
            return
        with out.block_if(loop.loss.micro > 1, f"for micro in range({loop.loss.micro}):"):
            held = loop.loss.micro > 1 and loop.loss.sync == "no_sync" and not self._plain and not self._calls
            with out.block_if(
                held, f"with no_sync() if micro < {loop.loss.micro - 1} else contextlib.nullcontext():"
            ):
                self._loss("micro" if loop.loss.micro > 1 else "0")
                self._backward()

    def _sam(self) -> None:
        out = self._out
        with out.block("with no_sync():"):
            self._loss("0")
            self._backward()
        with out.block("with torch.no_grad():"):
            out.add(
                "norm = torch.stack([one.grad.norm() for one in parameters if one.grad is not None]).norm() + 1e-12",
                "before = [one.detach().clone() for one in parameters]",
            )
            with out.block("for one in parameters:"), out.block("if one.grad is not None:"):
                out.add("one.add_(0.05 * one.grad / norm)")
        with out.block("for one in parameters:"):
            out.add("one.grad = None")
        self._loss("0")
        self._backward()
        with (
            out.block("with torch.no_grad():"),
            out.block("for one, old in zip(parameters, before, strict=True):"),
        ):
            out.add("one.data = old" if self._loop.loss.sam == "data" else "one.copy_(old)")

    def _loss(self, micro: str) -> None:
        out, loop = self._out, self._loop
        out.add(f"x, y = seat.batch({self._index}, {micro})")
        if loop.model.dtype != "float32":
            out.add(f"x, y = x.to(torch.{loop.model.dtype}), y.to(torch.{loop.model.dtype})")
        if loop.loss.penalty:
            out.add("x.requires_grad_(True)")
        if loop.model.dropout:
            out.add(f"seat.seed({self._index}, {micro})")
        with out.block_if(loop.loss.autocast, 'with torch.autocast("cpu", dtype=torch.bfloat16):'):
            out.add(f"out = {self._predict('x')}")
            if any(fault.point == "backward" for fault in loop.faults) and self._ours:
                out.add("seat.during_backward(out, step)")
        value = "out.float()" if loop.loss.autocast else "out"
        if loop.loss.tokens:
            out.add(
                f"loss = ({value} - y)[: seat.rows({self._index}, {micro})].square().mean(1).sum() / tokens"
            )
        else:
            out.add(f"loss = ({value} - y).square().mean()" + f" / {loop.loss.micro}" * (loop.loss.micro > 1))
        if loop.loss.twice:
            out.add(f"loss = loss + 0.5 * ({self._predict('-x')} + y).square().mean()")
        if loop.loss.penalty:
            out.add(
                "(slope,) = torch.autograd.grad(out.sum(), x, create_graph=True)",
                "loss = loss + 0.1 * slope.square().sum(1).mean()",
            )
        if loop.loss.huge:
            out.add("loss = loss + 40000 * model.probe.sum()")
        if loop.loss.infinite_every:
            with out.block(
                f"if seat.group == 0 and step % {loop.loss.infinite_every} == {loop.loss.infinite_every - 1}:"
            ):
                out.add('loss = loss * float("inf")')

    def _predict(self, x: str) -> str:
        calls = [f"{self._names[0]}_forward({x})"]
        if len(self._names) == 2:
            calls.append(f"{self._names[1]}_forward(({x}).flip(1))")
        return " * ".join(value_of(self._loop, call) for call in calls)

    def _backward(self) -> None:
        out, loop = self._out, self._loop
        if loop.loss.metric:
            self._metric_posted()
        if loop.loss.grad_call:
            with out.block(
                "for one, gradient in zip(parameters, torch.autograd.grad(loss, parameters), strict=True):"
            ):
                out.add("one.grad = gradient")
        else:
            out.add("scaler.scale(loss).backward()" if loop.loss.scaler else "loss.backward()")

    def _metric_posted(self) -> None:
        out = self._out
        out.add("logged = loss.detach().clone()")
        if self._ours:
            out.add("manager.allreduce(logged)")

    def _metric_used(self) -> None:
        out = self._out
        if self._plain:
            out.add("logged = seat.average_one(step, logged)")
        elif self._ddp:
            out.add("dist.all_reduce(logged)", "logged /= dist.get_world_size()")

    # --- the optimizer's step ----------------------------------------------------------------------------------------

    def _apply(self) -> None:
        out, loop = self._out, self._loop
        before = not (self._ours and self._calls and (loop.calls.use == "after" or loop.calls.op == "sum"))
        if before:
            self._clip()
        self._point("reduced")
        if loop.loss.scaler:
            with out.block("for optimizer in optimizers:"):
                out.add("scaler.step(optimizer)")
            out.add("scaler.update()")
        elif self._wrapped_optimizer or self._ddp:
            with out.block("for optimizer in optimizers:"):
                out.add("optimizer.step()")
        elif self._plain:
            with out.block("if seat.commits(step):"), out.block("for optimizer in optimizers:"):
                out.add("optimizer.step()")
        else:
            self._vote_by_hand(clip=not before)
        self._point("stepped")

    def _vote_by_hand(self, clip: bool) -> None:
        out, loop = self._out, self._loop
        with out.block("if manager.should_commit():"):
            if loop.calls.use == "after":
                write_use_of_results(out, loop)
            if loop.calls.op == "sum":
                with out.block("for one in reduced:"):
                    out.add("one.grad /= manager.num_participants()")
            if clip:
                self._clip()
            if loop.calls.vote == "record":
                out.add("manager.record_or_step([inner[0]], inner[0].step)")
            else:
                out.add("inner[0].step()")

    def _clip(self) -> None:
        out, loop = self._out, self._loop
        if loop.touch in _TOUCHES:
            with out.block_if(loop.touch == "shrink", f"if {self._committed}:"):
                out.add("touch()")
        if not loop.clip:
            return
        if loop.loss.scaler:
            with out.block("for optimizer in optimizers:"):
                out.add("scaler.unscale_(optimizer)")
        if loop.clip == "norm":
            out.add("torch.nn.utils.clip_grad_norm_(parameters, 0.1)")
        else:
            out.add("torch.nn.utils.clip_grad_value_(parameters, 0.02)")

    def _after_step(self) -> None:
        out, loop = self._out, self._loop
        if has_counter(loop):
            with out.block(f"if {self._committed}:"), out.block("for net in nets:"):
                out.add("net.ticks += 1")
        if loop.projection == "hand":
            out.add("project()")
        if loop.ema == "hand":
            with (
                out.block("with torch.no_grad():"),
                out.block("for ours, one in zip(average.parameters(), nets.parameters(), strict=True):"),
            ):
                out.add("ours.lerp_(one, 0.1)")
        elif loop.ema == "averaged":
            out.add("average.update_parameters(nets)")
        if loop.scheduler:
            argument = (
                ""
                if loop.scheduler != "plateau"
                else ("logged.item()" if loop.loss.metric else "loss.item()")
            )
            with out.block("for scheduler in schedulers:"):
                out.add(f"scheduler.step({argument})")
        if loop.evaluate:
            with out.block("if step % 3 == 2:"):
                out.add("x, y = seat.held_out()")
                if loop.model.dtype != "float32":
                    out.add(f"x, y = x.to(torch.{loop.model.dtype}), y.to(torch.{loop.model.dtype})")
                out.add("nets.eval()")
                grad = loop.evaluate == "grad"
                name = "" if loop.evaluate == "inner" else "_forward"
                with out.block_if(not grad, "with torch.no_grad():"):
                    for each in self._names:
                        out.add(f"{each}{name}(x)")
                out.add("nets.train()")


def _local(names: list[str]) -> str:
    return f", local_buffers={names}" if names else ""
