"""How people and programs observe a run.

status.py           the JSON document that describes a run's current state
health.py           sums the status up in one word, such as "healthy" or "degraded"
rising_loss.py      warns if a training loss rises
held_out.py         warns if a held-out loss rises
stuck_fragments.py  warns if one part of the model isn't being merged
merged_share.py     finds sites whose training mostly doesn't get merged
account.py          each site's share of the training, and its cost
metrics.py          the status as Prometheus metrics
dashboard/          the run's web dashboard, and the history that it shows
tape/               recordings of a run, which `atoll verify` replays
"""
