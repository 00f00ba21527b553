"""The built-in trainer: a small decoder, its data, and one training step.

Read `settings`, `model`, `data`, `step` and `loop`, in that order. Nothing is imported here, so
that the settings can be read without torch.
"""
