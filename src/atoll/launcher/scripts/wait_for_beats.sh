#!/bin/bash
# Runs in the SSH session of a reverse tunnel, whose client sends a line every few seconds.
#
# If the client goes to sleep, the server would keep the tunnel's port for hours, and refuse the
# client's next tunnel. So after 30 s of silence this script ends its own connection.
# It is sent as one line, so a comment needs a line of its own.
code=0
while ((code == 0)); do
    read -rt 30 _
    code=$?
done
# `read` returns 1 when the input is closed, and 128 or more when it has timed out.
if ((code >= 128)); then
    kill "$PPID"
fi
