#!/bin/bash
# Runs the code on standard input, up to the first zero byte. The code can read the rest as data.
# This script is sent as one line, so a comment needs a line of its own.
IFS= read -rd "" code
eval "$code"
