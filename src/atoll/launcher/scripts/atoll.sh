#!/bin/sh
# The `atoll` command on a machine that got its copy of Atoll from `atoll up`. start.sh has set
# these variables. With -P, files in the working folder can't shadow Atoll's modules.
export PYTHONPATH="${ATOLL_OWN_PACKAGES:+$ATOLL_OWN_PACKAGES:}$PYTHONPATH"
exec "$ATOLL_PYTHON" -P -m atoll "$@"
