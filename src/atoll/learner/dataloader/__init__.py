"""Gives each site its share of the batches that the script's own `DataLoader` would yield.

loaders.py        describes a loader: its batch size, its length and a dataset fingerprint
sampler_hook.py   patches `DataLoader`, so that Atoll can choose the indices of its batches
epochs.py         makes any sampler produce the same order at all sites
dealing.py        selects this site's batches from that order
streams.py        divides an `IterableDataset`, which has no sampler
site_streams.py   applies that division to a trainer's loader
"""
