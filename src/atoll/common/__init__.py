"""Code that the learner, the syncer and the launcher share.

protocol/         message formats, credentials, and what a training process tells `atoll run`
store/            a run's files and its log, in a directory or a bucket
observe/          a run's status, health, Prometheus metrics, dashboard and recordings
links/            a client's connections to the syncer
syncer_client.py  sends the syncer single requests, such as "stop"
watcher.py        polls a run's status
machine.py        this machine's cores, memory and disk
"""
