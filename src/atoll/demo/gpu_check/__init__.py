"""`atoll gpu-check`: the checks, and the training script that they run."""
