"""Gives each site its share of the batches that the script's own `DataLoader` would yield.

loaders.py            describes a loader: its batch size, its length and a dataset fingerprint
fingerprint.py        computes that fingerprint, without the script noticing
sketching.py          describes samples in a way that rounding errors don't change
sampler_hook.py       patches `DataLoader`, so that Atoll can choose the indices of its batches
sources.py            watches the iterators that a loop reads, and has `atoll.share`
epochs.py             makes any sampler produce the same order at all sites
dealing.py            finds the training loaders, and selects this site's batches
fetching.py           cuts a slice out of a stream's samples, for an unedited loop
stream_libraries.py   does the same in webdataset, and keeps MosaicML's checkpoints right
streams.py            divides a trainer's `IterableDataset`, sample by sample
site_streams.py       applies that division to the trainer's loader
"""
