"""A proof, an audit and a canary tell other kernels from another computation in the same way."""

import math

import pytest
import torch

from torchft_plus.core.data.checks.fingerprint import gradient_result
from torchft_plus.core.manager.protocol.audit import judge
from torchft_plus.core.manager.protocol.canary import Trial, try_canaries
from torchft_plus.core.manager.protocol.gradient_check import Rules
from torchft_plus.core.manager.protocol.proof import InSyncMember, Outcome, Trust, judge_proofs
from torchft_plus.pb import peer_pb2 as pb

CPU = {}
GPU = {"on_accelerator": True}
BF16 = GPU | {"low_precision": True}
DEFAULT = Rules()


def result(turn, kernels, scale=1.0, **fields):
    """Return a gradient that is turned by the angle ``turn``."""
    gradient = {"bins": [scale * math.cos(turn), scale * math.sin(turn)], "norm": scale}
    return pb.TurnResult(gradient=gradient, batches=1, **kernels, **fields)


def proof(own, *witnessed, need=pb.Proof.DIFFERED, rules=DEFAULT, one_sided=()):
    proofs = [{"need": need, "results": [own, own], "one_sided": one_sided}]
    proofs += [{"results": [one]} for one in witnessed]
    members = [
        InSyncMember(pb.ShardWork(replica_rank=rank, proof=one), 0, 0, Trust.FULL)
        for rank, one in enumerate(proofs)
    ]
    return judge_proofs(members, rules)[0].outcome


def audited(results, kernels):
    rows = [{"sketch": tuple(one.gradient.bins), "norm": one.gradient.norm} | kernels for one in results]
    return [
        pb.ShardWork(replica_rank=rank, fingerprints=[row | {"digest": rows.index(row)}])
        for rank, row in enumerate(rows)
    ]


@pytest.mark.parametrize(
    ("kernels", "between", "turn", "scale", "outcome", "trial"),
    [
        (BF16, 0, 0.05, 1.01, Outcome.PASSED, Trial.PASSED),
        (BF16, 0, 0, 1.03, Outcome.NEAR, Trial.FAILED),
        (BF16, 0, 0.2, 1, Outcome.NEAR, Trial.FAILED),
        (BF16, 0.03, 0, 1.1, Outcome.FAILED, Trial.FAILED),
        (BF16, 0.03, 0.5, 1, Outcome.FAILED, Trial.FAILED),
        (GPU, 0, 0.01, 1, Outcome.NEAR, Trial.FAILED),
        (GPU, 0.01, 0.02, 1, Outcome.PASSED, Trial.PASSED),
        (GPU, 0.05, 0.12, 1, Outcome.NOISY, Trial.DOUBTFUL),
        (GPU, 0.01, 0.12, 1, Outcome.FAILED, Trial.FAILED),
        (CPU, 0, 1e-4, 1, Outcome.FAILED, Trial.FAILED),
        (CPU, 1e-4, 1e-4, 1, Outcome.PASSED, Trial.PASSED),
        (CPU, 0.01, 0.01, 1, Outcome.NOISY, Trial.DOUBTFUL),
        (BF16, 0.03, 0, math.nan, Outcome.FAILED, Trial.FAILED),
    ],
)
def test_the_three_checks_agree(kernels, between, turn, scale, outcome, trial):
    results = result(turn, kernels, scale), result(0, kernels), result(-between, kernels)
    assert proof(*results) is outcome
    work = audited(results, kernels)
    assert try_canaries(work, [0], [], [], DEFAULT) == {0: trial}
    assert try_canaries(work, [0], [0], [], DEFAULT)[0].admits == outcome.admits
    is_doubtful = outcome in (Outcome.NEAR, Outcome.NOISY)
    assert judge(work, DEFAULT) == (3, [] if outcome.admits else [0], is_doubtful)


@pytest.mark.parametrize("half", [1, 2, 3])
def test_two_halves_do_not_excuse_their_own_difference_in_an_audit(half):
    assert not judge(audited([result(0, CPU), result(1e-4, CPU)] * half, CPU), DEFAULT).has_majority


@pytest.mark.parametrize("rules", [Rules(1e-9), Rules(exact_sums=True)])
def test_no_rounding_is_assumed_against_the_runs_settings(rules):
    results = result(0.04, BF16), result(0, BF16), result(0, BF16)
    assert proof(*results, rules=rules) is Outcome.NEAR
    assert judge(audited(results, BF16), rules).distrusted == [0]


@pytest.mark.parametrize(
    ("own", "one_sided", "outcome"),
    [
        ({"data": 1}, [], Outcome.FAILED),
        ({"norms": [1, 0]}, [1], Outcome.FAILED),
        ({"norms": [1, 0]}, [0], Outcome.PASSED),
        ({"loss": 1.02}, [], Outcome.NEAR),
    ],
)
def test_other_evidence_counts_within_the_rounding(own, one_sided, outcome):
    theirs = {"norms": [1, 0.01], "loss": 1}
    results = result(0.01, BF16, **theirs | own), result(0, BF16, **theirs)
    assert proof(*results, need=pb.Proof.RETURNED) is Outcome.DIFFERS
    assert proof(*results, one_sided=one_sided) is outcome


def in_bf16(seed, block, scale=1.0):
    """Return the result of a residual network whose products add up blocks of this size, as a split-K kernel does."""
    generator = torch.Generator().manual_seed(seed)
    weights = [(one / 8).bfloat16().requires_grad_() for one in torch.randn(8, 64, 64, generator=generator)]
    values = torch.randn(16, 64, generator=generator).bfloat16()
    for weight in weights:
        pairs = zip(values.float().split(block, 1), weight.float().split(block), strict=True)
        values = values + sum((left @ right).bfloat16() for left, right in pairs).tanh()
    loss = scale * torch.nn.functional.cross_entropy(values.float(), torch.arange(16))
    found = gradient_result(torch.autograd.grad(loss, weights), 1.0, (), 0)
    found.MergeFrom(pb.TurnResult(batches=1, loss=loss.item(), on_accelerator=True))
    return found


@pytest.mark.slow
def test_fifty_returns_with_other_block_sizes_pass_at_once_and_a_lost_factor_never_does():
    for seed in range(50):
        own, theirs = in_bf16(seed, 32), in_bf16(seed, 64)
        assert own.gradient != theirs.gradient
        assert proof(own, theirs, need=pb.Proof.RETURNED) is Outcome.PASSED
        assert proof(in_bf16(seed, 32, scale=1.15), theirs) is Outcome.FAILED
