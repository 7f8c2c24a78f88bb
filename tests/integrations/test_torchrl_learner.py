"""``Learner``, ``replicate`` and ``CommittedWeights`` within one process, against plain TorchRL."""

import copy
import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from rl_trainers import make_trainer, mlp, schedules_of
from tensordict import TensorDict
from tensordict.nn import TensorDictModule
from torch import nn
from torchrl.collectors import Collector
from torchrl.envs import GymEnv
from torchrl.modules import Actor, OneHotCategorical, ProbabilisticActor, ValueOperator
from torchrl.modules.value_norm import PopArtValueNorm
from torchrl.objectives import A2CLoss, HardUpdate, LossModule, TD3Loss
from torchrl.trainers.trainers import EarlyStopping, RewardNormalizer

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.outcome import UnsupportedLoopError
from torchft_plus.rl.torchrl import CommittedWeights, Learner, SharedMoments, policy_tensors, replicate


def a_manager(lighthouse, group=0):
    return Manager(lighthouse_addr=lighthouse.address(), replica_id=f"replica_{group}", handle_sigterm=False)


@pytest.fixture
def manager(monkeypatch):
    with LighthouseServer(bind="127.0.0.1:0", expected_replicas=1) as lighthouse:
        monkeypatch.setenv("TORCHFT_LIGHTHOUSE", lighthouse.address())
        yield (manager := a_manager(lighthouse))
        manager.shutdown()


def td3(*first_layers):
    torch.manual_seed(0)
    actor = Actor(nn.Sequential(*first_layers, mlp(3, 1), nn.Tanh()))
    loss = TD3Loss(
        actor, ValueOperator(mlp(4, 1), ["observation", "action"]), bounds=(-1, 1), policy_noise=0.0
    )
    parts = (loss.actor_network_params, loss.qvalue_network_params)
    optimizers = [torch.optim.SGD(one.parameters(), 0.1, momentum=0.5) for one in parts]
    return loss, optimizers, HardUpdate(loss, value_network_update_interval=3)


def transitions(seed, size=4):
    values = 3 + 2 * torch.randn(size, 8, generator=torch.Generator().manual_seed(seed))
    done = torch.zeros(size, 1, dtype=torch.bool)
    after = {"observation": values[:, 4:7], "reward": values[:, 7:], "done": done, "terminated": done}
    return TensorDict({"observation": values[:, :3], "action": values[:, 3:4].tanh(), "next": after}, [size])


def test_two_groups_train_like_one_process_with_both_batches():
    def batches(step):  # The second group has less data, and sometimes none.
        return [transitions(step, 6), transitions(100 + step, 2) if step % 4 else None]

    def train(group):
        manager, (loss, optimizers, updater) = a_manager(lighthouse, group), groups[group]
        learner = Learner(
            manager, loss, optimizers, target_updater=updater, delays={optimizers[0]: 2}, max_norm=0.3
        )
        for step in range(1, 11):
            learner.update(batches(step)[group])
        manager.shutdown()

    groups, (loss, optimizers, updater) = [td3(), td3()], td3()
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=2) as lighthouse, ThreadPoolExecutor(2) as pool:
        list(pool.map(train, range(2)))
    for step in range(1, 11):
        loss.zero_grad()
        losses = loss(torch.cat([one for one in batches(step) if one is not None]))
        (losses["loss_actor"] + losses["loss_qvalue"]).backward()
        for optimizer in optimizers[step % 2 :]:
            nn.utils.clip_grad_norm_(optimizer.param_groups[0]["params"], 0.3)
            optimizer.step()
        updater.step()
    for ours, _, _ in groups:
        torch.testing.assert_close(
            [*ours.parameters(), *ours.buffers()], [*loss.parameters(), *loss.buffers()]
        )


@pytest.mark.parametrize("algorithm", ["dqn", "sac", "td3", "ppo", "hooks"])
@pytest.mark.variants(ci=2)
def test_a_replicated_trainer_follows_the_schedules_of_a_plain_one(manager, algorithm):
    plain, ours = make_trainer(algorithm, 12), make_trainer(algorithm, 12)
    plain.train()
    replicate(ours, manager)
    ours.train()
    assert schedules_of(ours) == schedules_of(plain) and manager.current_step() == 12


def test_unsupported_trainers_are_refused(manager, tmp_path):
    with pytest.raises(SettingsError, match=r"manager\.save_checkpoint"):
        replicate(make_trainer("dqn", 2, save_trainer_file=tmp_path / "file"), manager)
    for hook in (EarlyStopping(), RewardNormalizer()):
        hook.register(trainer := make_trainer("dqn", 2))
        with pytest.raises(SettingsError, match=type(hook).__name__):
            replicate(trainer, manager)
    replicate(trainer := make_trainer("dqn", 2), manager)
    with pytest.raises(SettingsError, match="second call"):
        replicate(trainer, manager)


def test_moments_change_between_rounds_and_reach_a_workers_collector(manager):
    moments, seen = SharedMoments(3), [transitions(seed) for seed in range(2)]
    loss, optimizers, updater = td3(moments)
    learner = Learner(manager, loss, optimizers, target_updater=updater)
    publisher, counts = manager.publish("policy", policy_tensors(loss.actor_network), every=None), []
    for round in learner.rounds(seen, updates=2, stop=4):
        for batch in round.batches(3):
            counts.append((len(batch), int(moments.sums[-1])))
            learner.update(batch)
    assert counts == [(3, 0), (1, 0), (3, 4), (1, 4)] and publisher.publish()
    observations = torch.cat(seen)["observation"]
    expected = (observations - observations.mean(0)) / (observations.var(0, correction=0) + 1e-4).sqrt()
    torch.testing.assert_close(moments(observations), expected)

    scheme, policy = CommittedWeights(), Actor(nn.Sequential(SharedMoments(3), mlp(3, 1), nn.Tanh()))
    collector = Collector(
        GymEnv("Pendulum-v1"), policy, frames_per_batch=2, weight_recv_schemes={"policy": scheme}
    )
    for step in (4, 5):
        assert scheme.version.step == step
        data = next(iter(collector))
        torch.testing.assert_close(data["action"], loss.actor_network(data["observation"]))
        learner.update(seen[0])
        publisher.publish()
        scheme.receive(timeout=30)
    collector.shutdown()
    scheme.shutdown()


def test_moments_are_saved_but_never_copied():
    moments, loaded = SharedMoments(2), SharedMoments(2)
    moments.observe(torch.tensor([[1.0, 2.0], [torch.nan, 0.0]]))
    moments.sums += moments.pending
    loaded.load_state_dict(moments.state_dict())
    assert loaded.sums.tolist() == [1, 2, 1, 4, 1] and copy.deepcopy(moments) is moments
    with pytest.raises(TypeError, match="CommittedWeights"):
        pickle.dumps(moments)


class NormalisedLoss(LossModule):
    def __init__(self):
        super().__init__()
        self.value, self.norm = nn.Parameter(torch.zeros(1)), PopArtValueNorm(shape=1)

    def forward(self, batch):
        self.norm.update(batch["next", "reward"])
        error = self.value - self.norm.normalize(batch["next", "reward"])
        return TensorDict(loss_value=error.square().mean(), loss_size=self.value.square())


def test_value_normalisers_are_averaged():
    def train(group):
        manager, loss = a_manager(lighthouse, group), losses[group]
        Learner(manager, loss, torch.optim.SGD(loss.parameters(), 0.1)).update(transitions(group))
        manager.shutdown()

    losses, plain = [NormalisedLoss(), NormalisedLoss()], NormalisedLoss()
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=2) as lighthouse, ThreadPoolExecutor(2) as pool:
        list(pool.map(train, range(2)))
    plain(torch.cat([transitions(0), transitions(1)]))
    torch.testing.assert_close([one.norm.state_dict() for one in losses], [plain.norm.state_dict()] * 2)


def test_a_shared_buffer_that_the_forward_changes_is_refused(manager):
    loss = NormalisedLoss()
    loss.register_buffer("calls", torch.zeros((), dtype=torch.int64))
    loss.register_forward_pre_hook(lambda *_: loss.calls.data.add_(1) and None)
    with pytest.raises(SettingsError, match=r"'calls'.*averaged_buffers"):
        Learner(manager, loss, torch.optim.SGD(loss.parameters(), 0.1)).update(transitions(0))


def test_a_collector_gets_the_weights_and_ends_at_the_runs_frame_count(manager, monkeypatch):
    loss, optimizers, updater = td3()
    learner, actor = Learner(manager, loss, optimizers, target_updater=updater), loss.actor_network
    collector = Collector(GymEnv("Pendulum-v1"), td3()[0].actor_network, frames_per_batch=2, total_frames=6)
    monkeypatch.setattr(Collector, "_orig_policy", actor)  # As if it had copied the policy to another device.
    for step in range(2):  # The collector misses the first round.
        learner.update(transitions(step))
    for round in learner.rounds(collector, updates=2):
        torch.testing.assert_close(round.data["action"], actor(round.data["observation"]))
        for batch in round.batches(2):
            learner.update(batch)
    assert manager.current_step() == 6


@pytest.mark.parametrize(
    ("first_step", "expected"), [(0, [3, 3, 3]), (8, [0, 2, 3])], ids=["new", "restarted"]
)
def test_each_loop_over_a_list_continues_after_the_last(manager, first_step, expected):
    loss, optimizers, updater = td3()
    learner, counts = Learner(manager, loss, optimizers, target_updater=updater), [0, 0, 0]
    for step in range(first_step):
        learner.update(transitions(step))
    for epoch in range(3):
        for round in learner.rounds([transitions(seed) for seed in range(3)], updates=2):
            counts[epoch] += 1
            for batch in round.batches(2):
                learner.update(batch)
    assert (counts, manager.current_step()) == (expected, 18)
    with pytest.raises(SettingsError, match="count stop from the start of the run"):
        next(learner.rounds([transitions(0)], updates=2, stop=6))


def test_stop_is_needed_after_a_loop_that_was_left_early(manager):
    loss, optimizers, updater = td3()
    learner, data = Learner(manager, loss, optimizers, target_updater=updater), [transitions(0)] * 2
    for batch in next(learner.rounds(data, updates=1)).batches(2):
        learner.update(batch)
    with pytest.raises(SettingsError, match="pass stop"):
        next(learner.rounds(data, updates=1))


def test_a_round_without_any_data_is_collected_again(manager):
    loss, optimizers, updater = td3()
    learner, rounds = Learner(manager, loss, optimizers, target_updater=updater), []
    for round in learner.rounds(lambda: transitions(0), updates=4, stop=6):
        rounds.append((round.number, manager.current_step()))
        if len(rounds) == 1:
            round.data = None
        for batch in round.batches(4):
            learner.update(batch)
    assert rounds == [(0, 0), (0, 1), (1, 4)] and manager.current_step() == 6


def test_mistakes_in_the_loop_are_refused(manager):
    loss, optimizers, updater = td3()
    unused = TensorDictModule(nn.Linear(1, 1), ["a"], ["b"])
    with pytest.raises(SettingsError, match="does not train"):
        Learner(manager, loss, torch.optim.SGD(unused.parameters()))
    with pytest.raises(SettingsError, match="every update"):
        Learner(manager, loss, optimizers, delays=dict.fromkeys(optimizers, 2))
    learner = Learner(manager, loss, optimizers, target_updater=updater)
    with pytest.raises(UnsupportedLoopError, match="left before its last update"):
        list(learner.rounds(lambda: transitions(0), updates=2))
    with pytest.raises(UnsupportedLoopError, match=r"did not call learner\.update"):
        list(next(learner.rounds(lambda: transitions(0), updates=2)).updates())


def test_a_trainer_resumes_from_the_managers_checkpoint(tmp_path):
    def train(steps):
        with LighthouseServer(bind="127.0.0.1:0", expected_replicas=1) as lighthouse:
            manager, trainer = a_manager(lighthouse), make_trainer("dqn", steps)
            trainer.register_op("post_steps", lambda: manager.save_checkpoint(tmp_path))
            replicate(trainer, manager)
            manager.load_checkpoint(tmp_path)
            trainer.train()
            manager.shutdown()
        return trainer

    train(4)
    resumed, plain = train(12), make_trainer("dqn", 12)
    plain.train()
    assert schedules_of(resumed) == schedules_of(plain) and resumed._optim_count == 8


def test_batch_statistics_are_averaged_and_shared_layers_are_held_once():
    def train(group):
        manager, (loss, norm) = a_manager(lighthouse, group), losses[group]
        learner = Learner(manager, loss, torch.optim.SGD(loss.parameters(), 0.1))
        batch = transitions(group).update({key: torch.ones(4, 1) for key in ("advantage", "value_target")})
        learner.update(batch.set("action", torch.eye(2)[[0, 1, 0, 1]]))
        manager.shutdown()
        return norm.running_mean

    def a2c():
        torch.manual_seed(0)
        trunk = nn.Sequential(nn.BatchNorm1d(3, momentum=1.0), nn.Linear(3, 4))
        logits = TensorDictModule(nn.Sequential(trunk, nn.Linear(4, 2)), ["observation"], ["logits"])
        actor = ProbabilisticActor(logits, ["logits"], distribution_class=OneHotCategorical)
        critic = ValueOperator(nn.Sequential(trunk, nn.Linear(4, 1)), ["observation"])
        return A2CLoss(actor, critic, separate_losses=True), trunk[0]

    losses = [a2c(), a2c()]
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=2) as lighthouse, ThreadPoolExecutor(2) as pool:
        means = list(pool.map(train, range(2)))
    torch.testing.assert_close(
        means, [torch.cat([transitions(0), transitions(1)])["observation"].mean(0)] * 2
    )
    assert all(map(torch.equal, losses[0][0].parameters(), losses[1][0].parameters()))
