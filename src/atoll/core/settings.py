"""The settings that the syncer and the learners decide by, and the checks that they work together.

    ProtocolSettings   how often fragments are merged, and whom a round waits for
    RunSettings        how long to train, on which data, and how long to wait for sites

Users write them in a *run file* (TOML), apart from the fields with `metadata=INTERNAL`. The other
fields' docstrings become docs/reference/settings.md. Invalid settings raise an error that says how
to fix them. `setting_keys.py` checks for unknown keys.

The letters are the paper's: M sites train a model that is split into P *fragments*. Each fragment
is merged every H steps, in a *round* that needs K sites and takes tau steps. Each merge makes a new
*version* of the fragment. A *guest* is a site that the run doesn't trust. A parameter
`needed_steps` is how many steps the network links need to transfer all fragments once.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from atoll.core.arithmetic import total
from atoll.core.ids import Coding, is_name


class SettingsError(ValueError):
    """Settings that can't work. The message says how to fix them."""

    retryable = False  # see `errors.py`: trying again won't help


INTERNAL = {"internal": True}
"""The metadata of a field that a run file can't set, because Atoll computes it or nobody would
need a different value. Simulations, studies and tests do set these fields.
"""


Receipt = Literal["overwrite", "keep"]
Distribution = Literal["auto", "iid", "non-iid"]
DataSetting = Literal["auto", "same", "own", "iid", "non-iid"]
Training = Literal["supervised", "reinforcement"]
StartSetting = Literal["auto", "new", "pretrained"]
BUDGET_KEYS = ("budget_tokens", "budget_steps")
"""The *budget* is the run's length. A run file sets at most one of these keys."""
MAX_ALONE_S = 1800.0
"""How long a site of `atoll up` goes on without the syncer, by default."""
LARGEST_BUDGET = 10**15
"""The budget is sent as JSON, where integers are exact up to 9 * 10**15."""
SMALLEST_FACTOR = 0.1
"""The lowest `rate_factor` that a run file may set."""
LARGEST_FACTOR = 100
"""The most that a run may multiply its sites' learning rate by."""
LEAVE_S = 25.0
"""The default time for a learner to leave. Kubernetes kills a process 30 seconds after SIGTERM."""
FRAGMENT_NUMEL = 64_000_000
"""A large model gets one fragment for this many parameters, up to `MOST_FRAGMENTS`."""
MOST_FRAGMENTS = 24


def check_integer(name: str, value: object, least: int, keyword: str = "") -> None:
    """Raise unless the value is an integer of at least `least`.

    `keyword` is a string that the setting also accepts, such as "auto". It is only for the message.
    """
    if isinstance(value, bool) or not isinstance(value, int) or value < least:
        other = f" or '{keyword}'" if keyword else ""
        raise SettingsError(f"{name} = {value!r} must be a whole number, {least} or higher{other}")


# ---------------------------------------------------------------- the protocol


def usual_H(num_learners: int) -> int:  # noqa: N802  # the method's own letter
    """The default H. With more learners, each has less data and drifts from the others faster."""
    return 24 if num_learners <= 4 else 12


def _fewest_first_steps(P: int) -> int:
    """The smallest `first_H` for P fragments. With shorter first rounds, late learners can't catch
    up (docs/decisions/rounds.md).
    """
    return math.ceil(2 * P / 3)


@dataclass(frozen=True, slots=True)
class ProtocolSettings:
    """How fragments are merged. `docs/concepts/method.md` explains M, P, H, K and tau."""

    M: int = 3
    """How many sites are expected. `atoll up` and `atoll init` set it."""
    P: int = 8
    """The fewest fragments that the model is split into. A large model gets one for every 64
    million parameters, up to 24 and at most H."""
    H: int = 24
    """The fewest steps between two merges of a fragment. Slow links add more. With more than four
    sites the default is 12, and it is never below P."""
    first_H: int | Literal["H"] = "H"  # noqa: N815  # the method's own letter
    """H at the start of a run, when sites drift apart fastest. It grows to H over 80 merges. The
    default is a quarter of H, and at least two thirds of P. `"H"` turns the growth off."""
    growing_rounds: int = field(default=80, metadata=INTERNAL)
    """Rounds of a fragment over which `first_H` grows to H."""
    K: int | Literal["all"] = 1
    """How many trusted sites a merge needs. `"all"` means M. Guests never count."""
    tau: int | Literal["auto"] = field(default="auto", metadata=INTERNAL)
    """Steps that a round may take, from asking for pseudo-gradients until the learners have the new
    version. "auto": as few as possible."""
    on_quorum_loss: Literal["wait", "degrade"] = "wait"
    """With fewer than K live sites: `wait`, or `degrade` to keep merging with the rest."""
    receipt: Receipt = field(default="keep", metadata=INTERNAL)
    """What a learner does with its work since sending a pseudo-gradient, when the version with that
    pseudo-gradient arrives. Only the paper's recipe overwrites the work."""
    unmerged: Literal["carry", "drop"] = field(default="carry", metadata=INTERNAL)
    """Whether work that missed a merge is carried into the next round, or dropped."""
    guest_share: float = 0.2
    """The most that all guests together get of each merge."""
    gamma: float = field(default=0.8, metadata=INTERNAL)
    """Share of the spare time that a round may spend waiting for slow learners. The rest is a
    reserve, because the measured times may be too short."""
    min_token_share: float = field(default=0.5, metadata=INTERNAL)
    """A quorum also needs this share of the tokens that the round expects."""
    max_staleness: int = field(default=2, metadata=INTERNAL)
    """A pseudo-gradient is refused if its base is more than this many versions old."""
    max_age_steps: int | Literal["auto"] = field(default="auto", metadata=INTERNAL)
    """Late work that spans more steps than this is dropped. "auto": two sync intervals."""
    look_ahead: int = field(default=1, metadata=INTERNAL)
    """A fragment's first pseudo-gradients are requested this many steps early, to arrive in
    time."""
    busy_after_steps: float = field(default=3.0, metadata=INTERNAL)
    """A learner that takes no step for this many step times counts as busy."""
    silence_s: float = field(default=10.0, metadata=INTERNAL)
    """A learner that is silent for this long (five heartbeats) counts as away."""
    beat_s: float = field(default=2.0, metadata=INTERNAL)
    """The heartbeat: a learner reports at least this often."""
    first_round_s: float = field(default=30.0, metadata=INTERNAL)
    """The shortest time limit for a round until upload times have been measured."""
    min_round_s: float = field(default=1.0, metadata=INTERNAL)
    """Lower bound on a round's time limit."""
    retry_s: float = field(default=1.0, metadata=INTERNAL)
    """Pause after a failed download, upload or merge. For uploads and merges it doubles with each
    failure, up to 60 s.
    """

    def __post_init__(self) -> None:
        _check_protocol(self)

    @property
    def quorum(self) -> int:
        """K as a number."""
        return self.M if self.K == "all" else self.K

    @property
    def follows_links(self) -> bool:
        """Whether rounds adapt to the links. The paper's recipe fixes their timing instead."""
        return self.tau == "auto" and self.unmerged == "carry"

    @property
    def fragment_counts(self) -> range:
        """How many fragments a model may have."""
        most = min(self.H, MOST_FRAGMENTS) if self.follows_links else self.P
        return range(self.P, max(self.P, most) + 1)

    def for_model(self, numel: int) -> ProtocolSettings:
        """These settings, with a number of fragments that suits a model of `numel` parameters.

        On a saturated link, uploading a fragment and downloading its new version takes 2 / P of a
        round, and that delay costs more quality than the long round itself. Small models rarely
        saturate a link, and gain more from short first rounds (docs/decisions/links.md).
        """
        wanted = max(self.P, numel // FRAGMENT_NUMEL)
        return self.with_fragments(min(wanted, self.fragment_counts[-1]))

    def with_fragments(self, P: int) -> ProtocolSettings:
        """These settings with another P, and first rounds that are long enough for it."""
        if self.first_H == "H":
            return replace(self, P=P)
        return replace(self, P=P, first_H=max(self.first_H, _fewest_first_steps(P)))

    def age_limit_steps(self, needed_steps: int) -> int:
        """`max_age_steps` as a number, if the links need `needed_steps` for a round."""
        return 2 * max(self.H, needed_steps) if self.max_age_steps == "auto" else self.max_age_steps

    def is_too_old(self, staleness: int, num_steps: int, needed_steps: int) -> bool:
        """Whether to refuse a pseudo-gradient of `num_steps` whose base is `staleness` merges old.

        Being one version behind is normal: the learner missed a single round. But a long
        pseudo-gradient on an even older base would pull the model back to where it was long ago.
        """
        return staleness > 1 and num_steps > self.age_limit_steps(needed_steps)

    def tau_limit_steps(self, needed_steps: int) -> int:
        """The most steps that `tau = "auto"` may take."""
        return max(1, max(self.H, needed_steps) // 2)

    def interval_steps(self, version: int, needed_steps: int = 0) -> int:
        """The steps between two rounds of a fragment at this version.

        The interval grows linearly from `first_H` to H: with 6 and 24, it is 15 at version 40 of
        80. It is never below `needed_steps`, which the links need for a round.
        """
        if self.first_H == "H" or version >= self.growing_rounds:
            return max(self.H, needed_steps)
        grown = (self.H - self.first_H) * max(0, version) // self.growing_rounds
        return max(self.first_H + grown, needed_steps)

    @property
    def shortest_H(self) -> int:  # noqa: N802  # the method's own letter
        """The smallest `first_H` that works with P and tau, but at least a quarter of H."""
        tau_steps = 0 if self.tau == "auto" else self.tau
        return min(self.H, max(self.H // 4, _fewest_first_steps(self.P), tau_steps + 1))

    def rounds_within(self, num_steps: int, needed_steps: int = 0) -> int:
        """How many rounds a fragment gets in the first `num_steps` steps of a run, rounded up."""
        version = 0
        while num_steps > 0 and version < self.growing_rounds:
            num_steps -= self.interval_steps(version, needed_steps)
            version += 1
        full_interval_steps = max(self.H, needed_steps)  # once the interval has stopped growing
        return version + math.ceil(max(0, num_steps) / full_interval_steps)

    def installs_at_a_boundary(self, tau: int) -> int:
        """How many new versions a learner may apply between two steps: as many as arrive in tau
        steps.

        A lower limit would delay some versions. A higher limit would make the first step after an
        outage slow.
        """
        return math.ceil(tau * self.P / self.interval_steps(0))

    def first_offset_steps(self, fragment: int) -> int:
        """The step of a fragment's first round. First rounds are spread over the first interval."""
        first_sync_interval = self.interval_steps(0)
        offset = fragment * first_sync_interval // self.P
        return offset if offset > 0 else first_sync_interval  # at step 0, there is no work to merge


def _check_protocol(settings: ProtocolSettings) -> None:
    """Check the values, and that they fit together: P <= H, tau < first_H <= H, and K <= M."""
    for name in ("M", "P", "H", "growing_rounds"):
        check_integer(name, getattr(settings, name), least=1)
    M, P, H = settings.M, settings.P, settings.H
    first_H, K, tau = settings.first_H, settings.K, settings.tau
    if P > H:
        raise SettingsError(
            f"P = {P} fragments don't fit into H = {H} steps: set P to at most {H}, "
            f"or H to at least {P}"
        )
    if first_H != "H":
        check_integer("first_H", first_H, least=1, keyword="H")
        if first_H > H:
            text = f"first_H = {first_H} is above H = {H}: set it to at most {H}"
            raise SettingsError(text)
        if first_H < _fewest_first_steps(P):
            raise SettingsError(
                f"first_H = {first_H} is too short for P = {P} fragments: set first_H to "
                f"at least {_fewest_first_steps(P)}, or P to at most {3 * first_H // 2}"
            )
    if tau != "auto":
        check_integer("tau", tau, least=1, keyword="auto")
        for name, steps in (("H", H), ("first_H", settings.interval_steps(0))):
            if steps > 1 and tau >= steps:  # no tau is below an interval of 1
                fix = f"set {name} to at least {tau + 1}"
                raise SettingsError(f"tau = {tau} is not below {name} = {steps}: {fix}")
    if K != "all":
        check_integer("K", K, least=1, keyword="all")
        if K > M:
            raise SettingsError(
                f"K = {K} exceeds the expected number of sites, M = {M}: set K "
                f"to at most {M}, or M to at least {K}"
            )
    if type(settings.guest_share) not in (int, float) or not 0 <= settings.guest_share < 1:
        raise SettingsError(
            f"guest_share = {settings.guest_share!r} must be at least 0 and less than 1"
        )
    if str(settings.on_quorum_loss) not in ("wait", "degrade"):
        text = f"on_quorum_loss = {settings.on_quorum_loss!r} isn't valid"
        raise SettingsError(f"{text}: choose one of 'wait', 'degrade'")


# ---------------------------------------------------------------- the run


@dataclass(frozen=True, slots=True)
class RunSettings:
    """One run: how long to train, on which data, and how long to wait for learners."""

    run: str
    """The run's name."""
    layout: str = field(metadata=INTERNAL)
    """Fingerprint of the fragments. Learners with a different one can't take part."""
    budget_tokens: int = 0
    """The run ends when this many tokens are trained, counted over all trusted sites."""
    budget_steps: int = 0
    """The run's length in optimizer steps. With neither this nor `budget_tokens`, the trainers'
    configs set the length."""
    max_away_s: float = 120.0
    """How long a disconnected site keeps its place, its work and its part of the data."""
    dataset_items: int = 0
    """The size of a dataset that your own loops share with `learner.batches`; 0: none. A Trainer
    or Lightning doesn't need it."""
    lease_items: int = 0
    """How many items a site gets at a time. Needed with `dataset_items`."""
    num_streams: int = 0
    """How many data streams your own loops share with `learner.streams`; 0: none."""
    data: DataSetting = "auto"
    """`own` if each site has its own data, so that their epochs add up. `iid` and `non-iid` also
    say whether that data is of one kind: non-IID data counts by shares, whatever a site's speed.
    `same` if all sites have the same, even if it looks different to Atoll."""
    shares: dict[str, float] = field(default_factory=dict, hash=False)
    """The share of each site's data, as in `{ a = 3, b = 1 }`; 1 for other sites. Implies
    `non-iid`. By default, shares follow the data's size if that is known, and are otherwise
    equal."""
    max_held_s: float = 3600.0
    """The run is suspended if its sites have waited this long for one that is missing. It is also
    the longest that a site may evaluate, save or start without a forward pass or a step."""
    patience_s: float = 1800.0
    """A site is stopped if it has taken no step for this long, or none of its work was merged. Slow
    steps and long rounds add to that. If no other site is training, the run is suspended."""
    start: StartSetting = "auto"
    """Whether the model is `new` or `pretrained`, if Atoll guesses wrong. Only read when the run
    starts."""
    rate_factor: float | Literal["auto"] = "auto"
    """What the sites multiply their learning rate by. 1 turns that off. Another number applies to
    any model and optimizer, without a ceiling. 0.5 helps a new model whose rounds are long. If you
    set `[merge] rule` or `[outer]`, `auto` means 1."""
    divide_batch: bool = True
    """Whether each site trains on a part of the config's batch. With `false`, each site gets the
    whole batch: trainers then divide the steps, and other loops save no time."""
    allow_duplicate_work: bool = False
    """Go on even if each site would do all of the work, or if two train on the same batches."""
    skip_resource_check: bool = False
    """Let sites train even if Atoll expects the run not to fit into memory or onto the disk."""
    done_before: float = 0.0
    """If this run continues an earlier run's model: how far that run had come, from 0 to 1. `atoll
    up` sets it. With 1, the earlier run was complete, and this run has its whole length."""
    training_before: str = ""
    """What kind of training the earlier run was, so that this one merges alike. `atoll up` sets
    it."""
    initialise_s: float = field(default=120.0, metadata=INTERNAL)
    """Minimum wait for the next fragment of version 0 before asking another learner."""
    fragment_sizes: tuple[int, ...] = field(default=(), metadata=INTERNAL)
    """Elements per fragment, used to weight averages over fragments. Empty means equal sizes."""
    is_lora: bool = field(default=False, metadata=INTERNAL)
    """Whether only LoRA adapters are trained. They need fewer steps (`quality.py`)."""
    up_bytes: int = field(default=0, metadata=INTERNAL)
    """What a learner uploads in a round of all fragments. With 0, links don't set the sync
    interval.
    """
    down_bytes: int = field(default=0, metadata=INTERNAL)
    """What a learner downloads in a round of all fragments."""
    coding_sizes: dict[Coding, float] = field(default_factory=dict, hash=False, metadata=INTERNAL)
    """The stronger compressions that the run may use, each with its size relative to `up_bytes` and
    `down_bytes`."""

    def __post_init__(self) -> None:
        _check_run(self)

    @property
    def budget(self) -> int:
        """The budget, in tokens or steps (see `unit`); 0 if the sites' plans set it."""
        return self.budget_tokens or self.budget_steps

    @property
    def share_skipped(self) -> float:
        """The share of the budget that this run leaves out, because an earlier run has done it."""
        return self.done_before if self.done_before < 1 else 0.0

    @property
    def unit(self) -> str:
        """What the budget counts."""
        return "tokens" if self.budget_tokens else "steps"

    @property
    def shared_items(self) -> int:
        """How many samples or streams the run file says to hand out; 0 if it names none."""
        return self.dataset_items or self.num_streams

    # The next three properties each answer one question from `data`, `shares` and `shared_items`:
    #
    #     distribution   Is all data of one kind? If not, merges weight the sites by `shares`.
    #     has_own_data   Is it certain that no two sites read the same samples?
    #     data_rule      Do the sites divide one dataset, or does each go through its own?
    #
    #     the run file has      distribution   has_own_data   data_rule
    #     none of them          auto           False          auto
    #     data = "same"         iid            False          same
    #     data = "own"          auto           True           own
    #     data = "iid"          iid            False          own
    #     data = "non-iid"      non-iid        True           own
    #     only shares           non-iid        True           own
    #     only shared items     iid            False          same

    @property
    def distribution(self) -> Distribution:
        """Whether the sites' data is of one kind (IID), as far as the settings say."""
        if self.shared_items:
            return "iid"
        if self.shares or self.data == "non-iid":
            return "non-iid"
        return "iid" if self.data in ("same", "iid") else "auto"

    @property
    def has_own_data(self) -> bool:
        """Whether the user has said that no two sites read the same samples."""
        return self.data == "own" or self.distribution == "non-iid"

    @property
    def data_rule(self) -> Literal["auto", "own", "same"]:
        """Whether the user has said that the sites have their own data, or the same."""
        if self.data == "same" or self.shared_items:
            return "same"
        return "auto" if self.data == "auto" and not self.shares else "own"

    @property
    def fragment_timeout_s(self) -> float:
        """How long a learner may take to send each fragment of version 0: long enough for the
        largest fragment in fp32 at 1 MB/s, and at least `initialise_s`.
        """
        s_per_element = 4e-6  # 4 bytes at 1 MB/s
        return max(self.initialise_s, s_per_element * max(self.fragment_sizes, default=0))

    def floor_mean_over_fragments(self, counts: list[int]) -> int:
        """The mean of one count per fragment, weighted by the fragments' sizes and rounded down."""
        sizes = self.fragment_sizes or (1,) * len(counts)
        weighed = total(size * count for size, count in zip(sizes, counts, strict=True))
        return weighed // total(sizes)

    def share_of_fragment(self, number: int, P: int) -> float:
        """A fragment's share of the model's parameters."""
        sizes = self.fragment_sizes or (1,) * P
        return sizes[number] / total(sizes)

    def mean_over_fragments(self, amounts: Sequence[float]) -> float:
        """The mean of one amount per fragment, weighted by the fragments' sizes."""
        sizes = self.fragment_sizes or (1,) * len(amounts)
        return math.fsum(map(operator.mul, sizes, amounts)) / total(sizes)


def _check_run(run: RunSettings) -> None:
    """Check how the values fit together. Types and fixed choices are already checked when a run
    file is read (`atoll/syncer/settings.py`).
    """
    if run.budget_tokens and run.budget_steps:
        found = f"budget_tokens = {run.budget_tokens} and budget_steps = {run.budget_steps}"
        raise SettingsError(f"a run has one budget, but {found} are set: remove one from [run]")
    for name in (*BUDGET_KEYS, "dataset_items", "lease_items", "num_streams"):
        check_integer(name, getattr(run, name), least=0)
    if run.budget > LARGEST_BUDGET:
        raise SettingsError(
            f"a budget of {run.budget:,} {run.unit} is too large: set it to at most "
            f"{LARGEST_BUDGET:,}, and end the run with `atoll down`"
        )
    for name in ("max_away_s", "max_held_s", "patience_s"):
        seconds = getattr(run, name)
        if not 0 < seconds < math.inf:
            raise SettingsError(f"{name} = {seconds!r} must be a number of seconds above 0")
    if run.rate_factor != "auto" and not SMALLEST_FACTOR <= run.rate_factor <= LARGEST_FACTOR:
        raise SettingsError(
            f"rate_factor = {run.rate_factor!r} must be 'auto', or a number from "
            f"{SMALLEST_FACTOR} to {LARGEST_FACTOR}. With 1, the config's learning rate is used"
        )
    if not 0 <= run.done_before <= 1:
        raise SettingsError(f"done_before = {run.done_before!r} must be a share from 0 to 1")
    _check_data(run)
    for size in run.fragment_sizes:
        check_integer("fragment_sizes", size, least=1)


def _check_data(run: RunSettings) -> None:
    """Check that the settings about the sites' data don't contradict each other."""
    for name, share in run.shares.items():
        if not is_name(name) or not 1e-6 <= share <= 1e12:
            raise SettingsError(
                f"shares has {name!r} = {share!r}: use a site's name and a number above 0, as in "
                "shares = { a = 3, b = 1 }"
            )
    says_non_iid = bool(run.shares) or run.data == "non-iid"
    says_iid = run.data in ("same", "iid") or run.distribution == "iid"
    if says_non_iid and says_iid:
        other = "dataset_items or num_streams" if run.shared_items else f'data = "{run.data}"'
        own = "shares" if run.shares else 'data = "non-iid"'
        raise SettingsError(f"{own} is for sites with data of their own: remove it, or {other}")
    if run.dataset_items and run.num_streams:
        raise SettingsError("dataset_items and num_streams are both set: use only one of them")
    if run.dataset_items and not run.lease_items:
        raise SettingsError(
            f"dataset_items = {run.dataset_items} needs lease_items: set it to the number of "
            "items that a site gets at a time"
        )
