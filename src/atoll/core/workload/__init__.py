"""The workload: the user's job."""
