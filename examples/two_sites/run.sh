#!/bin/sh
# A syncer and two learners on this machine, as if they were in three places.
#
#   examples/two_sites/run.sh [FOLDER [TOKENS]]
#
# Set ATOLL to change the command (default: atoll), and PORT to change the syncer's port (default: 7420).
set -eu
folder=${1:-two-sites}
tokens=${2:-500000}
atoll=${ATOLL:-atoll}
address=127.0.0.1:${PORT:-7420}
invite=$folder/run.invite

syncer='' site_a='' site_b=''
stop() {
    for process in $site_a $site_b $syncer; do
        kill "$process" 2>/dev/null || true
    done
    wait
}
trap stop EXIT
trap 'exit 130' INT TERM

$atoll init "$folder" --address "$address" --learners 2 --preset tiny --tokens "$tokens"

# Terminal 1: the syncer. It needs no GPU.
$atoll syncer "$folder" 2>"$folder/syncer.log" &
syncer=$!

# Terminals 2 and 3: the sites. They only need the invite, and wait for the syncer.
$atoll learner --invite "$invite" --name site-a 2>"$folder/site-a.log" &
site_a=$!
$atoll learner --invite "$invite" --name site-b 2>"$folder/site-b.log" &
site_b=$!

# The learners exit when the run is over.
echo "training: \`$atoll watch $folder\` shows the progress, and $folder/*.log the output"
wait "$site_a"
wait "$site_b"
site_a='' site_b=''

$atoll export "$folder" --out "$folder/model"
