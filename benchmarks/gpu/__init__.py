"""`make bench-gpu`: what one GPU can tell about Atoll, without any download.

It has three *parts*, and each takes at most eight minutes on an H100:

    works.py    does each GPU feature work at two sites, and where does Atoll wait for the GPU?
    cost.py     how much time and memory does Atoll take from a real training?
    recipe.py   are the default merge settings right at a real batch size?

A part is a list of *cases*. Each case runs in processes of its own, with a time limit (`cases.py`).
Every part also has a *small* size, which only shows that the benchmark still runs.
"""
