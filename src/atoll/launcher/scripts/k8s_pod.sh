#!/bin/bash
# The command of a part's pod: copies the part's files out of its Secrets, and runs start.sh.
#
# Kubernetes rewrites two things in a command: a doubled dollar sign, and a dollar sign followed by
# parentheses. Use neither in this file.

mkdir -p /atoll/part && cd /atoll/part || exit
cp -fL /atoll-files/{start.sh,part.json,secrets.sh} . || exit
# The working folder is split over several Secrets.
cat /atoll-files/work-* >work.tgz

NODE_RANK=$JOB_COMPLETION_INDEX ATOLL_CAN_MOVE=1 bash /atoll/part/start.sh &
# Kubernetes only signals this process, so forward the signal. 75 means "start me again later".
trap 'kill $!; wait $!; exit 75' TERM
wait $!
code=$?

# Code 2 means that a restart won't help. Kubernetes replaces every pod that fails, so exit with 0
# in that case. The launcher reads the real code from the termination message.
echo "$code" >/dev/termination-log
if [ "$code" = 2 ]; then
    exit 0
fi
exit "$code"
