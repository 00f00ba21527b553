"""What the learner, the syncer and the launcher share.

protocol/   what learners and the syncer may say to each other, and who may say it
store/      a run's files and its log, in a directory or a bucket
observe/    a run's status, metrics, dashboard and recordings
links/      a client's connections to the syncer
watcher.py  polls the syncer's status, and sends it commands
machine.py  this machine's cores, memory and disk
"""
