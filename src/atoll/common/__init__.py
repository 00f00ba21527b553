"""Code that the learner, the syncer and the launcher share.

protocol/   message formats, credentials, and what a training process tells `atoll run`
store/      a run's files and its log, in a directory or a bucket
observe/    a run's status, health, Prometheus metrics, dashboard and recordings
links/      a client's connections to the syncer
watcher.py  polls the syncer's status, and sends it commands such as "stop"
machine.py  this machine's cores, memory and disk
"""
