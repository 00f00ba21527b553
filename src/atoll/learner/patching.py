"""Helpers for patching other libraries and hooking into models, with as few side effects as
possible.

`wrap` keeps a function's signature and docstring, because libraries inspect each other: unsloth
builds a method from those of `push_to_hub`. `not_copied` keeps Atoll's hooks out of pickled models,
because scripts load those later without Atoll.
"""

from __future__ import annotations

import gc
from collections import OrderedDict
from collections.abc import Callable
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch.utils.hooks import RemovableHandle


def wrap(owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace the function `name` of a module, class or object, so that calls go to
    `wrapper(original, *args, **kwargs)`. The new function keeps the original's name, signature and
    docstring.

    Wrapping the same function again replaces the earlier wrapper, so it is safe when a Trainer
    trains twice.
    """
    own = getattr(owner, name)

    def wrapped(*args: Any, **options: Any) -> Any:
        return wrapper(own, *args, **options)

    # All our wrappers share one code object. If `own` is one of them, call its original instead.
    if getattr(vars(owner).get(name), "__code__", None) is wrapped.__code__:
        own = own.__wrapped__
    setattr(owner, name, wraps(own)(wrapped))


def not_copied(handle: RemovableHandle) -> RemovableHandle:
    """Leave this hook out when its module is copied or pickled. Returns `handle`.

    A module keeps its hooks in dictionaries, which the script's own handles also refer to. So
    instead of replacing those dictionaries, this gives each a `__reduce_ex__`, which both `pickle`
    and `copy` call.
    """
    for reference in (handle.hooks_dict_ref, *handle.extra_dict_ref):
        hooks = reference()
        left_out = vars(hooks).setdefault("left_out", set())
        left_out.add(handle.id)
        vars(hooks)["__reduce_ex__"] = partial(_reduce_without, left_out, reference)
    return handle


def _reduce_without(left_out: set[int], hooks: Callable[[], Any], _protocol: int) -> Any:
    """Tell `pickle` to rebuild a dictionary of hooks without those in `left_out`."""
    kept = [(key, hook) for key, hook in hooks().items() if key not in left_out]
    # The class, its arguments, no state, no list items, and the dictionary's items.
    return OrderedDict, (), None, None, iter(kept)


def instances_of(kind: type) -> list[Any]:
    """All objects of a class in this process. Every object refers to its class, so the search
    starts there. `gc.get_objects()` would crash any other thread that is building a tuple.
    """
    kinds = [kind]
    for known in kinds:  # the list grows during the loop
        kinds += known.__subclasses__()
    gc.unfreeze()  # the script's `gc.freeze` would hide the objects
    return [referrer for referrer in gc.get_referrers(*kinds) if issubclass(type(referrer), kind)]
