#!/bin/sh
# The `atoll` command on a machine that got its copy of Atoll from `atoll up`. start.sh has set
# ATOLL_PYTHON and PYTHONPATH. With -P, files in the working folder can't shadow Atoll's modules.
exec "$ATOLL_PYTHON" -P -m atoll "$@"
