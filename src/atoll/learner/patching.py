"""The two ways of getting into other people's code. Both leave as few traces as possible.

Libraries inspect each other: unsloth builds a method from the signature and the docstring of
`push_to_hub`. And scripts pickle their models, to load them later without Atoll.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch.utils.hooks import RemovableHandle


def wrap(owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function of a module, class or object by `wrapper(own, ...)`, where `own` is the
    replaced function. It keeps its name, signature and docstring.

    A Trainer may train twice, so this takes the place of an earlier wrapper of Atoll's.
    """
    own = getattr(owner, name)

    def wrapped(*args: Any, **options: Any) -> Any:
        return wrapper(own, *args, **options)

    if getattr(vars(owner).get(name), "__code__", None) is wrapped.__code__:
        own = own.__wrapped__
    setattr(owner, name, wraps(own)(wrapped))


def not_copied(handle: RemovableHandle) -> RemovableHandle:
    """Leave this hook out when its module is copied or pickled.

    A module keeps its hooks in dictionaries, to which the script's own handles refer too. So we
    don't replace those, but tell each one how to copy itself: `pickle` and `copy` both ask the
    object's `__reduce_ex__`.
    """
    for reference in (handle.hooks_dict_ref, *handle.extra_dict_ref):
        hooks = reference()
        left_out = vars(hooks).setdefault("left_out", set())
        left_out.add(handle.id)
        vars(hooks)["__reduce_ex__"] = partial(_reduce_without, left_out, reference)
    return handle


def _reduce_without(left_out: set[int], hooks: Callable[[], Any], _protocol: int) -> Any:
    kept = [(key, hook) for key, hook in hooks().items() if key not in left_out]
    return OrderedDict, (), None, None, iter(kept)
