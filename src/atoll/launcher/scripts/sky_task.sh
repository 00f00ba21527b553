#!/bin/bash
# The `run` command of a part's SkyPilot task. SkyPilot has put the part's files in ~/.atoll/files.

# The files contain secrets.
chmod 700 ~/.atoll && mkdir -p ~/.atoll/part && cp -fL ~/.atoll/files/* ~/.atoll/part/

NODE_RANK=$SKYPILOT_NODE_RANK
MASTER_ADDR=$(echo "$SKYPILOT_NODE_IPS" | head -1)
export NODE_RANK MASTER_ADDR
ATOLL_CAN_MOVE=1 exec bash ~/.atoll/part/start.sh
