"""The syncer's side of Decoupled DiLoCo: when to merge, whose work to merge, and with what weights.

The model is split into *fragments*. In a *round*, the syncer *calls* one fragment: it asks each
learner for a *pseudo-gradient*, the change that its training has made to that fragment. Once enough
have arrived, they are merged into the fragment's next *version*. `core/syncer/core.py` walks
through one round, and is the best place to start.

    Rounds
      rounds.py         opens and closes rounds
      fragment.py       the state of one fragment
      schedule.py       which fragment is due, by step counts
      quorum.py         which learners a round waits for
      intake.py         keeps or drops the uploaded pseudo-gradients
      admission.py      whether a pseudo-gradient may be merged
      plausibility.py   whether its claimed steps and tokens are believable
      weights.py        a pseudo-gradient's weight and scale
      merge_order.py    the order for one merge, with all weights and credits
      merge_results.py  publishes new versions, and retries failed merges
      versions.py       updates the state with a finished merge
    Timing
      timing.py         the deadlines of a round, and the gap between two calls
      sync_interval.py  how many steps the network links need for a round
      links.py          its inputs and its result
      interval_score.py which links are worth waiting for
      codings.py        which transfers use int2
      measurements.py   each site's transfer times, from its reports
      intervals.py      feeds the measured link speeds to sync_interval.py
      interval_texts.py explains the sync interval to people
    Learners
      join_requests.py  whether a process may join
      members.py        joining, losing the connection and coming back
      departures.py     leaving, and being removed
      stopping.py       stops sites that must not keep training
      roster.py         which learners are live, busy or away
      guests.py         limits for untrusted learners
      stalls.py         detects sites that hang
      unmerged.py       estimates the work that is trained but not merged yet
      reports.py        handles the learners' messages
      news.py           builds the syncer's messages
    The run
      phases.py         the run's phases, from the initial weights to the end
      initialisers.py   which learners upload the initial weights
      last_rounds.py    collects the last work when the run ends
      ending.py         which fragments and sites those last rounds wait for
      state.py          the state that all of these modules share
      journal.py        writes decisions to the log, and reads them back
      records.py        applies those decisions to the state

This package knows nothing about datasets, epochs or learning rates. It asks `core/workload/` about
those, through `interface.py`.
"""
