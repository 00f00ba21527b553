"""Hands a training loop its part of the data that the learners share."""
