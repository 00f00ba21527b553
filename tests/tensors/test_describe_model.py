"""Layouts of models: names, tied and frozen tensors, buffers and dtypes."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._C._distributed_c10d import HashStore
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard
from torch.nn.parallel import DistributedDataParallel

from atoll.tensors import Layout, first_difference
from atoll.tensors.describe import canonical_names, canonical_tensors, describe, tensors_of
from atoll.tensors.flat import gather, scatter_


class TinyModel(nn.Module):
    def __init__(self, tied: bool = True, head_first: bool = False) -> None:
        super().__init__()
        if head_first:
            self.head = nn.Linear(8, 20, bias=False)
        self.embedding = nn.Embedding(20, 8)
        self.block = nn.Linear(8, 8)
        self.norm = nn.BatchNorm1d(8)
        self.scalar = nn.Parameter(torch.tensor(0.5))
        if not head_first:
            self.head = nn.Linear(8, 20, bias=False)
        if tied:
            self.head.weight = self.embedding.weight
        self.register_buffer("cache", torch.zeros(3), persistent=False)


def seeded(tied: bool = True) -> TinyModel:
    torch.manual_seed(0)
    return TinyModel(tied)


def names(model: nn.Module) -> list[str]:
    return [spec.name for spec in describe(model).specs]


def test_tied_head_and_embedding_count_once() -> None:
    specs = {spec.name: spec for spec in describe(seeded()).specs}
    assert specs["embedding.weight"].kind == "embedding"
    assert "head.weight" not in specs
    specs = {spec.name: spec for spec in describe(seeded(tied=False)).specs}
    assert specs["head.weight"].kind == "matrix"


def test_tied_head_registered_first_is_still_an_embedding() -> None:
    specs = {spec.name: spec for spec in describe(TinyModel(head_first=True)).specs}
    assert specs["head.weight"].kind == "embedding"
    assert "embedding.weight" not in specs


def test_only_persistent_float_buffers_are_merged() -> None:
    specs = {spec.name: spec for spec in describe(seeded()).specs}
    assert specs["norm.running_mean"].is_buffer
    assert not specs["norm.weight"].is_buffer
    assert "norm.num_batches_tracked" not in specs
    assert "cache" not in specs


def test_frozen_tensors_are_left_out_and_digested() -> None:
    mine, theirs = seeded(), seeded()
    for model in (mine, theirs):
        model.block.requires_grad_(False)
    assert "block.weight" not in names(mine)
    layout = Layout.from_module(mine, 3)
    assert layout.fingerprint() == Layout.from_module(theirs, 3).fingerprint()
    with torch.no_grad():
        theirs.block.weight[0, 0] += 1
    difference = first_difference(layout, Layout.from_module(theirs, 3))
    assert difference is not None and "frozen tensor block.weight" in difference


def test_frozen_digest_is_of_values_not_of_dtype() -> None:
    model = seeded()
    model.block.requires_grad_(False)
    model.bfloat16()
    rounded = Layout.from_module(model, 3)
    assert rounded.fingerprint() == Layout.from_module(model.float(), 3).fingerprint()


def layout_of_base(weight: torch.Tensor, *dtypes: torch.dtype, P: int = 1) -> Layout:
    """A site has cast this frozen weight to each of these dtypes in turn."""
    for dtype in dtypes:
        weight = weight.to(dtype)
    model = nn.Linear(8, 8)
    model.base = nn.Parameter(weight, requires_grad=False)
    return Layout.from_module(model, P)


def checkpoint(dtype: torch.dtype) -> torch.Tensor:
    """Some of its values are too small for fp16, as in a real model."""
    weight = 0.02 * torch.randn(64, 64, generator=torch.Generator().manual_seed(0))
    weight[::2, ::2] *= 1e-4
    return weight.to(dtype)


HALVES = (torch.bfloat16, torch.float16)
LOADS = [(torch.float32,), *((half,) for half in HALVES), *((half, torch.float) for half in HALVES)]


@pytest.mark.parametrize("stored", [torch.float32, *HALVES])
def test_same_checkpoint_in_another_dtype_is_the_same_model(stored: torch.dtype) -> None:
    layouts = [layout_of_base(checkpoint(stored), *dtypes) for dtypes in LOADS]
    for mine, run in product(layouts, repeat=2):
        assert mine.comparable_to(run) == run


@pytest.mark.parametrize("stored", [torch.float32, *HALVES])
def test_lightly_tuned_checkpoint_is_another_model_in_any_dtype(stored: torch.dtype) -> None:
    change = 2e-4 * torch.randn(64, 64, generator=torch.Generator().manual_seed(1))
    tuned = (checkpoint(stored) + change).to(stored)
    for own, others in product(LOADS, repeat=2):
        mine, run = layout_of_base(tuned, *own), layout_of_base(checkpoint(stored), *others)
        assert "frozen tensor base differs" in first_difference(mine.comparable_to(run), run)


def test_one_changed_value_is_noticed_at_the_same_precision() -> None:
    changed = checkpoint(torch.bfloat16)
    changed[5, 5] *= 2
    run = layout_of_base(checkpoint(torch.bfloat16))
    assert layout_of_base(changed, torch.float32).comparable_to(run) != run


def test_added_tokens_are_noticed_at_another_precision() -> None:
    changed = checkpoint(torch.bfloat16)
    changed[-1] += 0.01
    run = layout_of_base(checkpoint(torch.bfloat16))
    assert layout_of_base(changed, torch.float16).comparable_to(run) != run


def test_run_of_0_5_is_joined_by_its_hashes_and_garbled_digests_match_nothing() -> None:
    mine = layout_of_base(checkpoint(torch.bfloat16))
    sha256 = mine.frozen_digests["base"].partition(":")[0]
    for digest, is_same in (sha256, True), ("a:b:c", False), ("a:b:é", False), ("::", False):
        run = replace(mine, frozen_digests={"base": digest})
        assert (mine.comparable_to(run) == run) == is_same


def test_local_dtype_does_not_change_the_fingerprint() -> None:
    full, half = seeded(), seeded().half()
    assert Layout.from_module(full, 3).fingerprint() == Layout.from_module(half, 3).fingerprint()


def test_wrappers_do_not_change_names() -> None:
    plain = ["layer.weight", "layer.module.bias"]
    assert canonical_names(plain) == plain
    wrapped = ["module._orig_mod.layer.weight", "module._orig_mod.layer.module.bias"]
    assert canonical_names(wrapped) == plain
    assert canonical_names(["_orig_mod.module.a", "b._orig_mod.c"]) == ["module.a", "b.c"]
    with pytest.raises(ValueError, match="rename"):
        canonical_names(["a.b", "_orig_mod.a.b"])


@pytest.mark.slow
def test_compiled_model_has_the_same_layout() -> None:
    compiled = torch.compile(seeded())
    assert isinstance(compiled, nn.Module)
    assert Layout.from_module(compiled, 3) == Layout.from_module(seeded(), 3)


@pytest.mark.slow
def test_model_with_wrapped_parts_has_the_same_layout() -> None:
    dist.init_process_group("gloo", store=HashStore(), rank=0, world_size=1)
    try:
        parts = [DistributedDataParallel(each) for each in (seeded(), torch.compile(seeded()))]
    finally:
        dist.destroy_process_group()
    plain = Layout.from_module(nn.ModuleList([seeded(), seeded()]), 3)
    assert Layout.from_module(nn.ModuleList(parts), 3) == plain


def test_model_without_values_can_be_described() -> None:
    with torch.device("meta"):
        model = TinyModel()
    assert Layout.from_module(model, 3) == Layout.from_module(seeded(), 3)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("num_fragments", [1, 3, 7])
def test_scatter_then_gather_in_place(dtype: torch.dtype, num_fragments: int) -> None:
    model = seeded().to(dtype)
    layout = Layout.from_module(model, num_fragments)
    tensors = tensors_of(model)
    addresses = {name: tensor.data_ptr() for name, tensor in tensors.items()}
    generator = torch.Generator().manual_seed(1)
    for index, fragment in enumerate(layout.fragments):
        flat = torch.randn(fragment.numel, generator=generator)
        scatter_(layout, index, flat, tensors)
        assert torch.equal(gather(layout, index, tensors), flat.to(dtype).float())
    assert addresses == {name: tensor.data_ptr() for name, tensor in tensors_of(model).items()}
    assert model.head.weight is model.embedding.weight


def test_fragments_together_are_the_whole_model() -> None:
    model = seeded()
    layout, tensors = Layout.from_module(model, 5), tensors_of(model)
    copies = {name: torch.zeros_like(tensor) for name, tensor in tensors.items()}
    for index in range(layout.num_fragments):
        scatter_(layout, index, gather(layout, index, tensors), copies)
    assert all(torch.equal(copies[name], tensor) for name, tensor in tensors.items())


def test_tensor_that_is_not_contiguous() -> None:
    tensors: dict[str, Tensor] = {"w": torch.arange(12.0).view(3, 4).t()}
    layout = Layout.from_tensors(tensors, 2)
    before = [gather(layout, index, tensors) for index in range(2)]
    assert torch.cat(before).tolist() == tensors["w"].flatten().tolist()
    scatter_(layout, 1, before[1] + 1, tensors)
    assert torch.equal(gather(layout, 0, tensors), before[0])
    assert torch.equal(gather(layout, 1, tensors), before[1] + 1)


def test_wrong_sizes_are_refused_before_anything_is_written() -> None:
    model = seeded()
    layout, tensors = Layout.from_module(model, 1), tensors_of(model)
    with pytest.raises(AssertionError):
        scatter_(layout, 0, torch.zeros(3), tensors)
    broken = {**tensors, "norm.running_var": torch.zeros(9)}
    before = gather(layout, 0, tensors)
    with pytest.raises(ValueError, match=r"running_var has shape \(9,\)"):
        scatter_(layout, 0, torch.zeros(layout.numel), broken)
    assert torch.equal(before, gather(layout, 0, tensors))
    del broken["scalar"]
    with pytest.raises(ValueError, match="scalar is missing"):
        gather(layout, 0, broken)


def test_from_tensors_takes_ties_once_and_refuses_integers() -> None:
    table = torch.zeros(6, 2)
    tensors = {"_orig_mod.a": table, "b": torch.zeros(2), "c": table}
    assert list(canonical_tensors(tensors)) == ["a", "b"]
    layout = Layout.from_tensors(tensors, 1, embeddings=["c"])
    assert [(spec.name, spec.kind) for spec in layout.tensors] == [
        ("a", "embedding"),
        ("b", "vector"),
    ]
    with pytest.raises(ValueError, match="only floating"):
        Layout.from_tensors({"n": torch.zeros(2, dtype=torch.int64)}, 1)


def difference(mine: dict[str, Tensor], theirs: dict[str, Tensor], fragments: int = 1) -> str:
    sentence = first_difference(
        Layout.from_tensors(mine, 1), Layout.from_tensors(theirs, fragments)
    )
    return sentence or "none"


def test_first_difference_names_the_tensor() -> None:
    a, b, c = torch.zeros(4, 2), torch.zeros(4, 2), torch.zeros(5, 2)
    assert difference({"a": a, "b": b}, {"a": a, "b": b}) == "none"
    assert "b has shape (4, 2) in this model and (5, 2) in the run" in difference(
        {"b": b}, {"b": c}
    )
    assert "b is trained in this model, but missing in the run" in difference(
        {"a": a, "b": b}, {"a": a}
    )
    assert "c is trained in the run, but missing in this model" in difference(
        {"a": a}, {"a": a, "c": c}
    )
    assert "the order differs" in difference({"a": a, "b": b}, {"b": b, "a": a})
    assert "1 fragments in this model and 2 in the run" in difference(
        {"a": a}, {"a": a}, fragments=2
    )


def test_first_difference_says_which_side_froze_a_tensor() -> None:
    mine, theirs = seeded(), seeded()
    theirs.block.requires_grad_(False)
    sentence = first_difference(Layout.from_module(mine, 2), Layout.from_module(theirs, 2))
    assert sentence == "block.weight is trained in this model, but frozen in the run"


def test_quantized_frozen_tensors_are_only_compared_by_name() -> None:
    whole, packed, other = seeded(), seeded(), seeded()
    for model in (whole, packed, other):
        model.requires_grad_(False)
        model.scalar.requires_grad_(True)
    packed.block.weight = nn.Parameter(torch.ones(32, 1, dtype=torch.uint8), requires_grad=False)
    run, mine = Layout.from_module(whole, 1), Layout.from_module(packed, 1)
    assert first_difference(mine, run) is not None
    assert mine.comparable_to(run) == run and run.comparable_to(mine) == mine
    with torch.no_grad():
        other.norm.weight.add_(1)
    for theirs in (run, mine):
        difference = first_difference(Layout.from_module(other, 1).comparable_to(theirs), theirs)
        assert difference is not None and "frozen tensor norm.weight" in difference


@pytest.mark.heavy
def test_a_head_that_peft_replaced_is_not_compared() -> None:
    """A new head has other random values at each site, and PEFT keeps a frozen copy of them."""
    transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")
    small = {"vocab_size": 64, "num_attention_heads": 2, "num_hidden_layers": 1}
    config = transformers.BertConfig(**small, hidden_size=16, intermediate_size=32)
    described = []
    for seed in range(2):
        torch.manual_seed(0)
        model = transformers.BertForSequenceClassification(config)
        torch.manual_seed(seed)
        nn.init.normal_(model.classifier.weight)
        adapted = peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS"))
        described.append(Layout.from_module(adapted, 1))
    one, other = described
    assert one.frozen_digests == other.frozen_digests
    assert any("modules_to_save" in each.name for each in one.tensors)


def test_shards_at_the_same_offset_are_not_tied() -> None:
    dist.init_process_group("gloo", store=HashStore(), rank=0, world_size=1)
    try:
        mesh = init_device_mesh("cpu", (1,))
        model = nn.Sequential(*(nn.Linear(4, 4, bias=False) for _ in range(3)))
        first, second = (torch.randn(8, 4)[4:] for _ in range(2))
        for layer, shard in zip(model, (first, second, first), strict=True):
            layer.weight = nn.Parameter(DTensor.from_local(shard, mesh, [Shard(0)]))
        assert list(tensors_of(model)) == ["0.weight", "1.weight"]
    finally:
        dist.destroy_process_group()


def test_scales_of_frozen_quantized_layers_stay_local_but_other_frozen_layers_still_count() -> None:
    gptq, router = nn.Module(), nn.Linear(8, 4)
    gptq.register_buffer("qweight", torch.zeros(2, 8, dtype=torch.int32))
    gptq.register_buffer("weight_scale", torch.ones(1, 8))
    router.register_buffer("balance", torch.zeros(4))
    model = nn.Sequential(gptq, router, nn.BatchNorm1d(4)).requires_grad_(False)
    assert list(tensors_of(model)) == ["1.balance", "2.running_mean", "2.running_var"]
