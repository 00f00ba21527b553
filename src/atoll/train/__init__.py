"""The built-in trainer: a small decoder, its data, and one training step.

Read `settings`, `model`, `data` and `step`, in that order. The training loop is in
`cli/training.py`. Nothing is imported here, so that the settings can be read without torch.
"""
