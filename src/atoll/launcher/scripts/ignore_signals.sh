#!/bin/sh
# Runs the command in its arguments with SIGTERM and SIGINT ignored.
# This script is sent as one line, so a comment needs a line of its own.
trap "" TERM INT
exec "$@"
