"""`attach` with a scripted syncer, in typical training loops."""

from __future__ import annotations

import copy
import math
import pickle
import threading
from contextlib import ExitStack
from dataclasses import replace
from typing import Any, cast

import pytest
import torch
from torch import Tensor, nn

import atoll
from atoll.learner.adapter.forwards import num_tokens
from atoll.learner.errors import LearnerOverError
from atoll.learner.learner import Learner
from learner.scripted_syncer import ScriptedSyncer
from learner.test_learner import LIMIT_S, SOON, steps_until, syncer
from syncer.client import until

__all__ = ["syncer"]  # a fixture
BATCH, CONTEXT = 3, 5


class Words(nn.Module):
    """Returns the loss for tokens and targets, like language models."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 4))

    def forward(self, inputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        logits = self.body(nn.functional.one_hot(inputs, 6).float())
        return logits, nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


def batch() -> tuple[Tensor, Tensor]:
    return torch.randint(4, (BATCH, CONTEXT)), torch.randint(4, (BATCH, CONTEXT))


def attached(syncer: ScriptedSyncer) -> tuple[Words, torch.optim.Optimizer, Learner]:
    model = Words()
    optimizer = torch.optim.AdamW(model.parameters())
    learner = atoll.attach(model, optimizer, invite=syncer.invite, name="ann", options=SOON)
    return model, optimizer, learner


def loop(model: Words, optimizer: torch.optim.Optimizer, num_steps: int) -> int:
    """Train with two micro-batches per step, then evaluate. Returns the number of steps."""
    for _ in range(num_steps):
        for _ in range(2):
            (model(*batch())[1] / 2).backward()
        optimizer.step()
        optimizer.zero_grad()
    model.eval()
    with torch.no_grad():
        model(*batch())
    return num_steps


def test_attach_counts_steps_and_tokens_with_accumulation_and_evaluation(
    syncer: ScriptedSyncer,
) -> None:
    model, optimizer, learner = attached(syncer)
    with learner:
        for _ in range(3):
            loop(model, optimizer, 1)
        told = learner._runtime._counters
        assert (told.step, told.tokens) == (3, 3 * 2 * BATCH * CONTEXT)
        assert learner.loss is not None and 0.5 < learner.loss < 3
        assert learner._runtime._counters.step_s > 0, (
            "steps are timed though it evaluates between them"
        )

        def is_said() -> bool:
            return loop(model, optimizer, 0) == 0 and busy(syncer) == "evaluation"

        syncer.wait(is_said)
        model(*batch())[1].backward()
        syncer.wait(lambda: busy(syncer) == "")


def busy(syncer: ScriptedSyncer) -> str:
    """The last reason for which the learner reported itself as busy."""
    return syncer.heard[-1].busy


def evaluate_after_a_pause(model: Words, learner: Learner) -> None:
    until(lambda: learner._runtime.misses_steps, "a pause that is worth announcing")
    with torch.no_grad():
        model.eval()(*batch())


def test_evaluation_stays_announced_through_all_its_batches(syncer: ScriptedSyncer) -> None:
    model, _, learner = attached(syncer)
    with learner, torch.no_grad():
        evaluate_after_a_pause(model, learner)
        for _ in range(3):
            model(*batch())
            assert not learner._runtime.misses_steps


def test_step_ends_an_evaluation_although_training_never_calls_the_whole_model(
    syncer: ScriptedSyncer,
) -> None:
    """As in PPO, whose rollouts call the model, and whose training only calls its parts."""
    model, optimizer, learner = attached(syncer)
    with learner:
        model(*batch())[1].backward()
        optimizer.step()
        evaluate_after_a_pause(model, learner)
        syncer.wait(lambda: busy(syncer) == "evaluation")
        model.train().body(torch.randn(BATCH, 6)).mean().backward()
        optimizer.step()
        syncer.wait(lambda: syncer.heard[-1].step == 2 and busy(syncer) == "")


def test_two_models_with_two_optimizers_are_one_learner(syncer: ScriptedSyncer) -> None:
    layers = nn.ModuleList([nn.Linear(6, 8), nn.Linear(8, 4)])
    optimizers = [torch.optim.SGD(layer.parameters(), lr=0.1) for layer in layers]
    with atoll.attach(
        layers, optimizers, invite=syncer.invite, name="ann", options=SOON
    ) as learner:
        for _ in range(3):
            with torch.no_grad():
                layers[0](torch.randn(BATCH, 6))
            layers[1](layers[0](torch.randn(BATCH, 6))).mean().backward()
            for optimizer in optimizers:
                optimizer.step()
        told = learner._runtime._counters
        assert (told.step, told.tokens) == (3, 3 * 2 * BATCH)
        assert learner._runtime._counters.step_s > 0, "it does not evaluate at every step"


def test_model_that_is_never_called_is_refused_with_the_fix(
    syncer: ScriptedSyncer,
) -> None:
    model, optimizer, learner = attached(syncer)
    model.forward(*batch())[1].backward()
    with learner, pytest.raises(ValueError, match="the same model that the loop calls"):
        optimizer.step()


def test_loop_that_never_asks_for_its_accumulation_is_stopped(syncer: ScriptedSyncer) -> None:
    syncer.protocol = replace(syncer.protocol, M=2)
    model = Words()
    optimizer = torch.optim.AdamW(model.parameters())
    joining: dict[str, Any] = {"invite": syncer.invite, "name": "ann", "options": SOON}
    learner = atoll.attach(model, optimizer, steps=9, accumulation=12, **joining)
    with pytest.raises(atoll.JoinError, match=r"use learner\.assignment\.accumulation"), learner:
        loop(model, optimizer, 1)


@pytest.mark.parametrize("mistake", ["have 12 batches", "went on after", "during a `pause`"])
def test_site_notices_a_trainer_that_does_not_follow_it(
    syncer: ScriptedSyncer, mistake: str
) -> None:
    syncer.protocol = replace(syncer.protocol, M=2)
    site = atoll.Site(syncer.invite, "ann", SOON, atoll.Library("torch", last_tried="1.0"))
    site.assign(atoll.Job(accumulation=12, steps=9))
    with site.join(Words()) as learner:
        if mistake == "went on after":
            syncer.end()
            learner._runtime._processes.driver.wait_until_ended(LIMIT_S)
        with pytest.raises(atoll.JoinError, match=rf"torch 2\..*{mistake}.* 1\.0"):  # noqa: PT012
            for _ in range(3):
                for _ in range(12):
                    site.begin_batch(batch())
                if "pause" in mistake:
                    site.pause()
                site.step()
        site.resume()


def test_tokens_of_a_skipped_fused_step_are_not_lost(syncer: ScriptedSyncer) -> None:
    model = Words()
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    scaler = torch.amp.GradScaler("cpu")
    with atoll.attach(model, optimizer, invite=syncer.invite, name="ann", options=SOON) as learner:
        for factor in (torch.inf, 1.0, 1.0):
            scaler.scale(model(*batch())[1] * factor).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        assert learner._runtime._counters.tokens == 3 * BATCH * CONTEXT


def test_step_skipped_by_amp_does_not_count(syncer: ScriptedSyncer) -> None:
    model, optimizer, learner = attached(syncer)
    scaler = torch.amp.GradScaler("cpu")
    with learner:
        for factor in (1.0, torch.inf, 1.0):
            scaler.scale(model(*batch())[1] * factor).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        assert learner._runtime._counters.step == 2


def test_end_of_the_run_leaves_the_with_block(
    syncer: ScriptedSyncer,
) -> None:
    model, optimizer, learner = attached(syncer)
    num_steps = 0
    with learner:
        syncer.end()
        learner._runtime._processes.driver.wait_until_ended(LIMIT_S)
        num_steps = loop(model, optimizer, 100)
    assert num_steps == 0 and learner.is_closed
    assert "the budget is trained" in learner.why_over
    assert loop(model, optimizer, 2) == 2, "from here on it trains alone"


def test_revoked_learner_raises_in_the_loop(
    syncer: ScriptedSyncer,
) -> None:
    model, optimizer, learner = attached(syncer)
    syncer.say(refused="revoked", why="ask for a new one", final=True)
    learner._runtime._processes.driver.wait_until_ended(LIMIT_S)
    with pytest.raises(LearnerOverError, match="ask for a new one"), learner:
        loop(model, optimizer, 1)


def test_end_of_the_run_exits_a_process_without_a_with_block(
    syncer: ScriptedSyncer,
) -> None:
    model, optimizer, learner = attached(syncer)
    syncer.end()
    learner._runtime._processes.driver.wait_until_ended(LIMIT_S)
    with pytest.raises(SystemExit) as ended:
        loop(model, optimizer, 100)
    assert ended.value.code is None, "which is exit code 0"
    learner.close()


def test_end_of_the_run_can_be_caught_like_ctrl_c(
    syncer: ScriptedSyncer,
) -> None:
    model, optimizer, learner = attached(syncer)
    syncer.end()
    learner._runtime._processes.driver.wait_until_ended(LIMIT_S)
    try:
        loop(model, optimizer, 100)
    except KeyboardInterrupt:  # as training scripts do that save then
        learner.close()
    assert learner.is_closed


def atoll_threads() -> int:
    return sum(each.name.startswith("atoll") for each in threading.enumerate())


@pytest.mark.parametrize("is_new_model", [False, True], ids=["same model", "model made anew"])
def test_notebook_cell_can_be_run_again(syncer: ScriptedSyncer, is_new_model: bool) -> None:
    model, optimizer, first = attached(syncer)
    loop(model, optimizer, 2)
    num_threads = atoll_threads()
    if is_new_model:
        old, (model, optimizer, second) = (model, optimizer), attached(syncer)
        loop(*old, 2)  # trains alone
    else:
        second = atoll.attach(model, optimizer, invite=syncer.invite, name="ann", options=SOON)
    assert first.is_closed and not first.why_over.startswith("a newer process")
    loop(model, optimizer, 3)
    told = second._runtime._counters
    assert (told.step, told.tokens) == (3, 3 * 2 * BATCH * CONTEXT)
    assert (len(optimizer._optimizer_step_post_hooks), len(model._forward_hooks)) == (3, 1)
    assert atoll_threads() == num_threads
    syncer.wait(lambda: len(syncer.controls) == 1)
    second.close()
    assert not optimizer._optimizer_step_post_hooks and not model._forward_hooks


def test_joining_a_model_again_closes_its_first_learner(
    syncer: ScriptedSyncer,
) -> None:
    model, optimizer, first = attached(syncer)
    loop(model, optimizer, 1)
    with atoll.attach(model, optimizer, invite=syncer.invite, name="bob", options=SOON) as second:
        loop(model, optimizer, 1)
        assert first.is_closed and second._runtime._counters.step == 1


def test_learners_in_one_process_do_not_affect_each_other(
    syncer: ScriptedSyncer,
) -> None:
    other = ScriptedSyncer(syncer.protocol, chains=syncer.chains, on_hello=syncer.on_hello)
    try:
        with ExitStack() as stack:
            places = [(syncer, "ann"), (syncer, "bob"), (other, "ann")]
            learners = [
                stack.enter_context(
                    atoll.join(Words(), invite=each.invite, name=name, options=SOON)
                )
                for each, name in places
            ]
            assert not any(each.is_closed for each in learners)
    finally:
        other.close()


def shout(*_: object) -> None:
    """A hook of the user."""


def test_attached_model_can_be_copied_and_pickled(syncer: ScriptedSyncer) -> None:
    model = Words()
    model.register_forward_hook(shout)
    optimizer = torch.optim.AdamW(model.parameters())
    with atoll.attach(model, optimizer, invite=syncer.invite, name="ann", options=SOON) as learner:
        saved = pickle.dumps(model)
        assert b"atoll" not in saved, "it is loaded where there is none"
        for alike in (copy.deepcopy(model), pickle.loads(saved)):
            assert [*alike._forward_hooks.values()] == [shout]
            assert not alike._forward_hooks_with_kwargs and not vars(alike._forward_hooks)
        for alike in (copy.deepcopy(model), pickle.loads(saved), model):
            alike(*batch())[1].backward()
            assert shout in alike._forward_hooks.values()
        optimizer.step()
        assert learner._runtime._counters.tokens == BATCH * CONTEXT, "those of copies do not count"


@pytest.mark.slow
def test_hooks_of_a_compiled_model_are_kept(syncer: ScriptedSyncer) -> None:
    model = Words()
    model.register_forward_hook(shout)
    optimizer = torch.optim.AdamW(model.parameters())
    compiled = torch.compile(model, backend="eager")
    with atoll.attach(
        cast(nn.Module, compiled), optimizer, invite=syncer.invite, name="ann", options=SOON
    ):
        assert [*model._forward_hooks.values()] == [shout]


@pytest.mark.slow
def test_a_compiled_model_is_compiled_once(syncer: ScriptedSyncer) -> None:
    model, optimizer, learner = attached(syncer)
    compiled = torch.compile(model, backend="eager")
    with learner, torch._dynamo.config.patch(error_on_recompile=True):
        for _ in range(3):
            compiled(*batch())[1].backward()
            optimizer.step()
        assert learner._runtime._counters.tokens == 3 * BATCH * CONTEXT


@pytest.mark.slow
def test_a_compiled_optimizer_does_not_compile_atoll(syncer: ScriptedSyncer) -> None:
    model, optimizer, learner = attached(syncer)
    with learner, pytest.MonkeyPatch.context() as patch:
        is_traced = []
        patch.setattr(
            learner, "step", lambda **_: [is_traced.append(torch.compiler.is_compiling())]
        )
        model(*batch())[1].backward()
        torch.compile(lambda: optimizer.step(), backend="eager")()
    assert is_traced == [False]


def test_a_step_in_a_cuda_graph_is_refused(
    syncer: ScriptedSyncer, monkeypatch: pytest.MonkeyPatch
) -> None:
    model, optimizer, learner = attached(syncer)
    for question in ("is_initialized", "is_current_stream_capturing"):
        monkeypatch.setattr(torch.cuda, question, lambda: True)
    with (
        pytest.raises(LearnerOverError, match="CUDA graph"),
        learner,
    ):
        loop(model, optimizer, 1)


def test_schedule_follows_the_progress_of_the_run(
    syncer: ScriptedSyncer, caplog: pytest.LogCaptureFixture
) -> None:
    _, optimizer, learner = attached(syncer)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 100)
    with learner:
        syncer.say(merged=400, budget=1000, done=0.4)
        steps_until(learner, lambda: learner.progress >= 0.4)
        atoll.lr_by_progress(schedule, 100)
        (rate,) = {group["lr"] for group in optimizer.param_groups}
        assert rate == pytest.approx(0.001 * (1 - int(100 * learner.progress) / 100))
        other = torch.optim.SGD(Words().parameters(), lr=1.0)
        halving = torch.optim.lr_scheduler.StepLR(other, 30, 0.5)
        atoll.lr_by_progress(halving, 100)
        for _ in range(200):
            halving.step()
        assert other.param_groups[0]["lr"] == 0.5 and pickle.dumps(halving.state_dict())
        assert not atoll.lr_by_progress(torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer), 100)
    assert "counts this process's steps" not in caplog.text


@pytest.mark.heavy
@pytest.mark.filterwarnings("ignore")
def test_deepspeeds_own_schedule_follows_the_run(syncer: ScriptedSyncer) -> None:
    from deepspeed.runtime.lr_schedules import WarmupDecayLR

    _, optimizer, learner = attached(syncer)
    schedule = WarmupDecayLR(optimizer, 100, warmup_max_lr=1.0, warmup_num_steps=20)
    with learner:
        assert atoll.lr_by_progress(schedule, 100)
        syncer.say(merged=600, budget=1000, done=0.6)
        steps_until(learner, lambda: learner.progress >= 0.6)
        schedule.step()
        assert optimizer.param_groups[0]["lr"] == pytest.approx(0.5, abs=0.02)


@pytest.mark.parametrize("num_steps", [-1, math.inf])
def test_schedule_without_a_number_of_steps_is_unchanged(
    num_steps: float, caplog: pytest.LogCaptureFixture
) -> None:
    optimizer = torch.optim.SGD(Words().parameters(), lr=1.0)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: (1 + step) / 10)
    atoll.lr_by_progress(schedule, num_steps)
    optimizer.step()
    schedule.step()
    assert schedule.get_last_lr() == [0.2]
    assert "LambdaLR counts this process's steps" in caplog.text


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (((), {"input_ids": torch.ones(2, 7).long(), "labels": torch.ones(2).long()}), 14),
        (((torch.ones(2, 3, 8, 8),), {"labels": torch.ones(2).long()}), 2),
        (([torch.ones(4, 16)], {}), 4),
        (((), {"input_ids": None}), 0),
    ],
    ids=["words", "pictures and their classes", "rows of numbers", "nothing"],
)
def test_tokens_of(given: object, expected: int) -> None:
    assert num_tokens(given) == expected
