"""Reads a run's merged model, for `atoll export`, `atoll down` and `atoll.follow`."""
