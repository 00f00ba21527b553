"""A JAX learner with a scripted syncer, in a run of a PyTorch model."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from atoll.learner.errors import JoinError
from learner.scripted_syncer import ScriptedSyncer
from learner.test_learner import LIMIT_S, SOON, call, flats, syncer, tiny

jax = pytest.importorskip("jax")
integration = pytest.importorskip("atoll.integrations.jax")
pytestmark = pytest.mark.heavy
__all__ = ["syncer"]  # a fixture


def made(seed: float) -> list[dict[str, Any]]:
    """The parameters of `tiny` in the usual form for JAX, with transposed kernels."""
    shapes = ((6, 8), (8, 4))
    return [{"kernel": jax.numpy.full(s, seed), "bias": jax.numpy.zeros(s[1])} for s in shapes]


def as_torch(params: list[dict[str, Any]]) -> dict[str, Any]:
    named = {}
    for number, layer in enumerate(params):
        named |= {f"{number}.weight": layer["kernel"].T, f"{number}.bias": layer["bias"]}
    return named


def flats_of(params: list[dict[str, Any]]) -> list[torch.Tensor]:
    model = tiny()
    tensors = {name: torch.tensor(each.tolist()) for name, each in as_torch(params).items()}
    model.load_state_dict(tensors)
    return flats(model)


def test_jax_learner_joins_sends_its_work_and_gets_the_final_model(
    syncer: ScriptedSyncer,
) -> None:
    published = [syncer.chains[fragment].published.values for fragment in range(2)]
    learner, params = integration.join(
        made(1.0), invite=syncer.invite, name="ann", to_run=as_torch, options=SOON
    )
    with learner:
        assert all(map(torch.equal, flats_of(params), published))
        call(syncer, 0, 1)
        while not syncer.commits:
            params = jax.tree.map(lambda each: each + 0.5, params)
            params, on = learner.step(params, tokens=10, loss=jax.numpy.ones(()))
            assert on
        ((place, said),) = syncer.commits.items()
        sent = syncer.values_at(place)
        trained = 0.5 * said["pseudo_gradient"]["steps"]
        assert torch.allclose(sent, torch.full_like(sent, trained), atol=1e-4)
        syncer.end()
        learner.learner._runtime._processes.driver.wait_until_ended(LIMIT_S)
        params, on = learner.step(params, tokens=10)
        assert not on
        assert all(map(torch.equal, flats_of(params), published))


@pytest.mark.parametrize(
    "to_run",
    [
        lambda params: {"0.weight": 2 * params[0]["kernel"].T},
        lambda params: {name: 2 * each for name, each in as_torch(params).items()},
    ],
    ids=["leaves some out", "computes"],
)
def test_mapping_that_changes_values_is_refused(syncer: ScriptedSyncer, to_run: Any) -> None:
    with pytest.raises(JoinError, match="modifies the values"):
        integration.join(made(1.0), invite=syncer.invite, name="ann", to_run=to_run)
