"""A JAX loop and a PyTorch loop train one model together.

atoll init reef --sites 2 --tokens 200000
atoll syncer reef
python examples/own_loop.py --invite reef/run.invite --name torch
python examples/jax_loop.py --invite reef/run.invite --name jax
"""

from __future__ import annotations

import argparse

import jax
import jax.numpy as jnp
import optax

from atoll.integrations.jax import join

BATCH_SIZE, WIDTHS = 64, (16, 128, 128, 1)
Params = list[dict[str, jax.Array]]


def as_torch_has_it(params: Params) -> dict[str, jax.Array]:
    """Convert to the names and shapes in own_loop.py, where every other module is a Linear."""
    named = {}
    for number, layer in enumerate(params):
        named[f"{2 * number}.weight"] = layer["kernel"].T
        named[f"{2 * number}.bias"] = layer["bias"]
    return named


def loss_of(params: Params, inputs: jax.Array) -> jax.Array:
    x = inputs
    for layer in params[:-1]:
        x = jnp.tanh(x @ layer["kernel"] + layer["bias"])
    outputs = x @ params[-1]["kernel"] + params[-1]["bias"]
    return jnp.square(outputs - jnp.sin(inputs).sum(1, keepdims=True)).mean()


def main() -> None:
    parser = argparse.ArgumentParser(description="A small regression as one site of a run.")
    parser.add_argument("--invite", required=True, help="the run's invite")
    parser.add_argument("--name", required=True, help="a name that stays the same after a restart")
    options = parser.parse_args()

    optimizer = optax.adamw(1e-3)
    keys = jax.random.split(jax.random.key(0), len(WIDTHS))
    params = [
        {"kernel": jax.random.normal(key, (width, next_)) / width**0.5, "bias": jnp.zeros(next_)}
        for key, width, next_ in zip(keys, WIDTHS, WIDTHS[1:], strict=False)
    ]

    @jax.jit
    def train(params: Params, state: optax.OptState, key: jax.Array) -> tuple[Params, ...]:
        loss, gradients = jax.value_and_grad(loss_of)(
            params, jax.random.normal(key, (BATCH_SIZE, 16))
        )
        updates, state = optimizer.update(gradients, state, params)
        return optax.apply_updates(params, updates), state, loss

    learner, params = join(params, invite=options.invite, name=options.name, to_run=as_torch_has_it)
    state, key, step, on = optimizer.init(params), jax.random.key(learner.data_seed), 0, True
    with learner:
        while on:
            params, state, loss = train(params, state, jax.random.fold_in(key, step))
            params, on = learner.step(params, tokens=BATCH_SIZE, loss=loss)
            if step % 100 == 0 or not on:
                print(f"step {step}  loss {loss:.4f}  run {learner.progress:.0%}")
            step += 1


if __name__ == "__main__":
    main()
