"""The launcher: `atoll up` starts a whole run from the user's machine, and `atoll down` ends it.

Four terms are used throughout:

    part     the syncer or one site: a unit that is started, watched and stopped (`node/part.py`)
    place    where a part runs, such as `here` or `ssh://me@box`. The run file calls it `on`
    engine   the class that starts and stops parts at one kind of place (`engines/`)
    log      the *run's* log is the syncer's durable state, from which the model can be rebuilt;
             a *part's* log is what its processes have printed

`atoll up` flows through these files. `up.py` drives all the steps, so start reading there.

    1. request.py      holds the run file (`config/`) and the command's options. `experiment.py`
                       detects whether the user's code has changed since the last `up`
    2. preparation.py  does everything that has to happen before a part starts:
         placement.py    asks each place what runs there, through the engines in `places.py`
         syncer_place.py   chooses the syncer's place
         parts.py        builds the parts, and `part_access.py` adds their invites and routes
         rescue.py       if the run's log is lost, fetches a site's copy of the model
         working_folder.py, atoll_package.py   pack the user's code and Atoll for uploading
    3. up.py           starts the syncer, connects to it (`syncer_access.py`), and starts the sites:
         what_to_start.py  leaves out the parts that already run as requested
         model_upload.py   first uploads the model of an earlier run, if this run continues it
         site_list.py      tells the syncer which sites the run has now
         site_routes.py    tests each site's connection to the syncer
         relay.py          forwards the traffic of sites that can't reach the syncer directly
         rollback.py       undoes a start that has failed
    4. core.py         decides after each poll what to show, stop or report (`actions.py`):
         following.py      takes over once the sites train, until the run is over
         notices.py, health.py, log_excerpts.py, progress.py   prepare what the user sees

Steps 2 to 4 share a `KnownRun` (`known_run.py`), which has the parts and their last known states.

Once started, a part is kept alive by a supervisor on its own machine (`node/`). A remote part
doesn't need the user's machine any more, unless the syncer or the relay runs there.

`atoll down` (`down.py`) finds the run's parts (`found_run.py`), ends the run (`graceful_end.py`),
stops the parts, and fetches the model (`model_search.py`, `down_model.py`, `model/`) and the sites'
files (`outputs.py`, `down_records.py`). It leaves a note with the model, so that a new run can
continue from it (`earlier_model.py`).

Any machine of a run may be compromised. Every command first reads the machines' copies of the run's
records (`catch_up.py`), but only contacts what the user has typed (`config/allowlist.py`).

`overview.py` serves `atoll watch` and `atoll ls`. `begin.py` is `atoll.begin`, which starts only a
syncer, from Python.
"""
