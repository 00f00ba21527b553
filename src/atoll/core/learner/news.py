"""Checks the syncer's messages to a learner (`News`), and applies them to the learner's state.

Messages can be late, or come twice. Three numbers tell which ones are outdated:

    epoch         rises whenever a syncer takes over the run
    incarnation   the number of the learner's life, or 0 while it has none
    number        rises with each message from one syncer

A *life* lasts from when the syncer admits the learner until it leaves. If the learner is away for
too long, the syncer gives its data to others, forgets its pseudo-gradients, and ends that life. The
loop keeps training, so the learner asks for a new life, and downloads every fragment again.

`on_news` ignores a message that is from a replaced syncer, for another process or an earlier life,
or malformed. Any other message is either a *refusal*, in which the syncer says why the learner
can't take part (`_on_refusal`), or describes the run and the model's fragments (`_accept_news`).
"""

from __future__ import annotations

from atoll.core import effects as fx
from atoll.core import messages as msg
from atoll.core.arithmetic import total
from atoll.core.learner.fragments import LearnerFragments
from atoll.core.learner.leaving import LearnerLeaving
from atoll.core.learner.reports import LearnerReporter
from atoll.core.learner.state import APART, UNUSED, LearnerState
from atoll.core.reasons import ENDED, LIFE_OVER, OLD_COPY, REPLACED, Reason
from atoll.core.states import FINISHING, INITIAL


class LearnerNews:
    """Handles the messages from the syncer."""

    def __init__(
        self,
        state: LearnerState,
        out: fx.Outbox,
        fragments: LearnerFragments,
        reporter: LearnerReporter,
        leaving: LearnerLeaving,
    ):
        self.state = state
        self._out = out
        self._fragments = fragments
        self._reporter = reporter
        self._leaving = leaving

    def on_news(self, news: msg.News) -> None:
        """Validate a message from the syncer as a whole, and then act on it or ignore it."""
        state = self.state
        has_asked_to_join = state.phase != APART
        is_for_this_process = (news.learner, news.process) == (state.name, state.process)
        # The epoch rises whenever a syncer starts, so a lower one means a replaced syncer. But a
        # syncer with an old copy of the run has a low epoch too, and its refusal must get through,
        # because it tells the user what to do.
        if news.epoch < state.epoch and news.refused != OLD_COPY:
            text = (
                f"an old syncer sent this: its epoch is {news.epoch}, the newest is {state.epoch}"
            )
            self._ignore_event("old_epoch", text)
        elif not (is_for_this_process and has_asked_to_join):
            self._ignore_event("foreign", f"news for {news.learner}, process {news.process}")
        elif news.refused:  # the code of the reason, such as OLD_COPY
            self._on_refusal(news)
        elif news.incarnation < max(1, state.incarnation):  # lives are numbered from 1
            self._ignore_event(
                LIFE_OVER, f"news for life {news.incarnation}, this is {state.incarnation}"
            )
        elif defect := self._defect_of(news):
            self._ignore_event("malformed", defect)
        else:
            self._accept_news(news)

    def _accept_news(self, news: msg.News) -> None:
        """Begin a new life if the syncer has granted one, and apply the news unless outdated."""
        state = self.state
        if news.incarnation != state.incarnation:
            self._begin_life(news.incarnation)
        if news.epoch == state.epoch and news.number <= state.news_number:
            return  # a newer message, which covers this one, arrived first
        if news.epoch > state.epoch and news.run.merged < state.run.merged:
            # A restart never loses a merge, so this was `atoll rollback`, which ends all lives.
            self._out.note("rollback", "the run was rolled back: loading its older model")
        state.epoch, state.news_number = news.epoch, news.number
        self._apply_news(news)

    def _defect_of(self, news: msg.News) -> str:
        """What is wrong with a message from the syncer; empty if it is valid."""
        if news.run.budget <= 0 or news.run.merged < 0:
            return f"{news.run.merged} merged out of a budget of {news.run.budget}"
        for fragment in news.fragments:
            if not self._fragments.is_valid(fragment):
                number, version = fragment.fragment, fragment.version
                return f"fragment {number}: version {version}, call {fragment.call}"
        return ""

    def _apply_news(self, news: msg.News) -> None:
        """Store what a valid, new message says, and log what the user should know."""
        state = self.state
        # In the phase INITIAL, the syncer still needs the initial weights from one of the learners.
        state.has_run_begun = state.has_run_begun or news.phase != INITIAL
        state.coding = news.coding  # how to compress the next pseudo-gradients
        state.initial_digest = news.initial_digest
        state.is_asked_for_initial = news.initialise and not state.has_run_begun
        if news.run.must_stop and not state.run.must_stop:
            self._out.note("finishing", "this site's part is trained: waiting for the run")
        # The syncer counts the steps of this life, but the loop counts those of all lives.
        state.run = news.run._replace(done_step=state.steps_before + news.run.done_step)
        if news.phase == ENDED and not state.ended_why:
            self._leaving.on_run_ended(news.why)
        if news.warning and news.warning != state.warning:
            self._out.note("warning", news.warning)
        state.warning = news.warning
        # Whether the link is too slow for the rounds. As the run ends, keep the last answer.
        if news.phase not in (INITIAL, FINISHING, ENDED):
            state.is_too_slow = news.is_too_slow
        self._fragments.on_news(news)
        self._update_version_sum()

    def _update_version_sum(self) -> None:
        """Keep in `state.versions` the highest sum of the fragments' version numbers so far.

        The learner reports it, so that a syncer with an old copy of the run can notice that.
        """
        state = self.state
        # `latest` is the newest version that the syncer has announced, or -1 if there is none.
        version_sum = total(max(0, fragment.latest) for fragment in state.holdings)
        state.versions = max(state.versions, version_sum)

    def _begin_life(self, incarnation: int) -> None:
        """Forget the earlier life, and get all fragments from the syncer again.

        An `incarnation` of 0 means that there is no new life yet: the loop keeps training, and the
        learner asks for a new life.
        """
        state = self.state
        if state.incarnation:
            # Training has changed the weights that the script loaded, so they can no longer stand
            # in for a download of the initial weights.
            state.own_weights.status = UNUSED
            self._out.note(
                "new_life", "joining again from the run's current model; unmerged work is dropped"
            )
        self._fragments.start_over()
        state.incarnation, state.news_number = incarnation, 0
        self._reporter.is_due = True  # report to the syncer without waiting for a heartbeat
        state.run = state.run._replace(leases=())  # the old life's data has gone to other sites
        state.steps_before, state.tokens_before = state.loop.step, state.loop.tokens

    def _on_refusal(self, news: msg.News) -> None:
        """The syncer has refused this process, or no longer lets it take part."""
        if news.refused == REPLACED:
            text = (
                f"a newer process joined as {self.state.name!r}. For both to take part, give each "
                "its own name: --name, or atoll.join(name=...)"
            )
            self._leaving.stop(Reason(REPLACED, text), failed=True)
        elif news.final:  # asking again won't help
            self._leaving.stop(Reason(news.refused, news.why, news.problem), failed=True)
        elif news.refused != LIFE_OVER:
            self._out.note(news.refused, news.why)  # the next heartbeat asks again
        elif news.incarnation == self.state.incarnation:  # else it's late news about an old life
            self._begin_life(0)

    def _ignore_event(self, code: str, sentence: str) -> None:
        """Ignore the current message, and record why."""
        self._out.refuse(self.state.name, code, sentence)
