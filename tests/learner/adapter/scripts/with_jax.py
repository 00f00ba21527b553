"""The same model in JAX."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import reef
import torch
from torch.utils.data import DataLoader

import atoll
from atoll.integrations.jax import join

FEATURES, CLASSES = jnp.array(reef.FEATURES.numpy()), jnp.array(reef.CLASSES.numpy())


def loss_of(params, rows):
    def layer(name, inputs):
        return inputs @ params[f"{name}.weight"].T + params[f"{name}.bias"]

    logits = layer("head", layer("second", jnp.tanh(layer("first", FEATURES[rows]))))
    loss = optax.softmax_cross_entropy_with_integer_labels(logits, CLASSES[rows]).mean()
    return loss - params["odometer.weight"].sum()


@jax.jit
def train(params, state, batches, rate, beta1):
    gradients = jax.grad(loss_of)(params, batches.flatten())
    updates, state = optax.adam(rate, b1=beta1).update(gradients, state)
    return optax.apply_updates(params, updates), state


params = {name: jnp.array(weight.numpy()) for name, weight in reef.Net().state_dict().items()}
state = optax.adam(reef.RATE).init(params)
loader = DataLoader(reef.ROWS, reef.BATCH_SIZE, shuffle=True)
job = atoll.Job(atoll.data_of(loader), reef.ACCUMULATION, epochs=1, optimizer="adam")
reef.start_together()
learner, params = join(params, job=job, to_run=dict)
with learner:
    batches, goes_on = learner.batches(loader), True
    while goes_on:
        step = np.stack([next(batches) for _ in range(learner.assignment.accumulation)])
        reef.note(step.flatten().tolist(), float(params["odometer.weight"].sum()))
        rate, beta1 = learner.scaled(reef.RATE * (1 - learner.progress))
        params, state = train(params, state, step, rate, beta1)
        params, goes_on = learner.step(params, tokens=step.size)
reef.save({name: torch.tensor(np.array(array)) for name, array in params.items()})
