"""Gives each site its share of the batches that the script's own `DataLoader` would yield.

loaders.py   reads the facts about a loader: its batch size, its length and a fingerprint
draws.py     the only hook into data loading
epochs.py    makes any sampler draw the same order at all sites
dealing.py   keeps this site's batches of that order
streams.py   divides an iterable dataset, which has no sampler
"""
