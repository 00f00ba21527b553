#!/bin/bash
# Sets up this node for one part of a run (the syncer or a site), and keeps its supervisor running.
#
#   start.sh          set up, and run the part
#   start.sh tied     do the same, but stop when standard input is closed
#   start.sh check    only set up
#   start.sh probe    set up, and test whether the syncer can be reached
#
# It exits with the supervisor's codes: 0 done, 1 try another node, 2 needs the user, 75 stopped.
#
# The user's setup command runs in this shell, so our global names begin with "atoll_". On the
# user's own machine this may be Bash 3.2 (macOS), but then no working copy is unpacked.
#
# Needs: deleting.sh

# `script_of` in node/start_files.py sets these variables at the top of the script.
declare atoll_name             # the part's name
declare atoll_num_nodes        # how many nodes the part has
declare -a atoll_environment   # NAME=VALUE for each variable to export
declare atoll_setup            # the user's setup command, as Bash code
declare atoll_program          # the first word of the training command; empty for the syncer
declare -a atoll_command       # the command that runs Atoll
declare atoll_version          # the version that an installed Atoll must have; empty for any
declare atoll_copy             # the folder with a copy of Atoll; empty if Atoll is installed
declare -a atoll_python        # the command that runs the trainer's Python, if that is known
declare atoll_trainer          # otherwise a program whose first line may name that Python
declare -a atoll_bring_options # the arguments of node/bring.py
declare atoll_max_deaths       # how often in a row the supervisor may die
declare atoll_pause_s          # the pause after its first death

atoll_home=$(cd "$(dirname "$0")" && pwd)
atoll_mode=$1
atoll_watcher=
shift $# # a script that the setup sources must not see our arguments

# Succeeds unless this call only checks or probes.
atoll_is_real_start() {
    [ "$atoll_mode" != check ] && [ "$atoll_mode" != probe ]
}

# atoll_finish CODE
# Exits, and leaves the code in the file `ended` for the launcher.
atoll_finish() {
    trap - EXIT
    if atoll_is_real_start; then
        echo "$atoll_name has ended on $HOSTNAME with code $1"
        echo "$1" >"$atoll_home/ended"
    fi
    if [ -n "$atoll_watcher" ]; then
        kill "$atoll_watcher" 2>/dev/null
    fi
    exit "$1"
}

# atoll_refuse MESSAGE...
atoll_refuse() {
    echo "atoll: $*" >&2
    atoll_finish 2
}

# Runs in the background in the mode "tied", and sends SIGTERM to the main script.
atoll_stop_when_input_closes() {
    # Close the lock file that engines/here.py has passed in. Otherwise this process would hold the
    # lock, and the part would seem to be running after the main script was killed.
    eval "exec $ATOLL_LOCK>&-"
    read -r _
    kill $$
}

atoll_enter_working_copy() {
    cd "$atoll_home" || atoll_finish 2
    if [ -s work.tgz ]; then
        update_working_copy || atoll_refuse "can't unpack the working folder: see above"
    fi
    mkdir -p work || atoll_finish 2
    cd work || atoll_finish 2
}

atoll_export_environment() {
    export "${atoll_environment[@]}"
    if ((atoll_num_nodes > 1)); then
        # The engine has set these for each node. torchrun reads them with the prefix PET_.
        export PET_NODE_RANK=$NODE_RANK PET_MASTER_ADDR=$MASTER_ADDR
    fi
}

atoll_check_version() {
    local found
    if ! found=$(atoll --version 2>&1); then
        atoll_refuse "Atoll isn't installed:" \
            "let the setup command install it, or activate its environment"
    elif [[ $found != *"atoll $atoll_version" ]]; then
        atoll_refuse "this machine has $found, but the run needs $atoll_version:" \
            "let the setup install that"
    fi
}

atoll_check_program() {
    if ! command -v "$atoll_program" >/dev/null; then
        atoll_refuse "there is no command $atoll_program here:" \
            "check its spelling, or install or activate it with --setup"
    fi
}

# Prints the Python in the first line of a program such as torchrun, or else the default Python.
atoll_find_python() {
    local python
    python=$(head -c 300 "$(command -v "$atoll_trainer")" 2>/dev/null |
        LC_ALL=C sed -n '1s|^#! *\(/[^ ]*/python[0-9.]*\).*|\1|p')
    if [ -n "$python" ]; then
        echo "$python"
    else
        command -v python3 || command -v python
    fi
}

# Makes the copy of Atoll run in the trainer's Python. bring.py installs missing dependencies, and
# prints an `export` command as its last line.
atoll_activate_copy() {
    local python output
    if ((${#atoll_python[@]} == 0)); then
        python=$(atoll_find_python) || atoll_refuse "there is no Python here:" \
            "let --setup install one, or activate its environment"
        atoll_python=("$python")
    fi
    output=$("${atoll_python[@]}" "$atoll_home/$atoll_copy/atoll/launcher/node/bring.py" \
        "${atoll_bring_options[@]}") || atoll_finish 2
    eval "${output##*$'\n'}"
}

# The SIGTERM handler once the supervisor has started. $! is the supervisor, or the pause after it.
atoll_stop_supervisor() {
    kill $! 2>/dev/null
    if wait $!; then
        atoll_finish 0
    fi
    atoll_finish 75
}

# The supervisor decides whether to restart the training command. This loop only replaces a
# supervisor that has died itself, for example because memory or the disk was full.
atoll_keep_supervisor_running() {
    local num_deaths=0 began_s code
    while true; do
        began_s=$SECONDS
        # In the background, because Bash delays its traps while a foreground command runs.
        "${atoll_command[@]}" part "$atoll_home/part.json" &
        trap atoll_stop_supervisor TERM
        wait $!
        code=$?
        if ((code == 0 || code == 2)); then
            atoll_finish "$code"
        elif ((code == 1)) && [ "$ATOLL_CAN_MOVE" = 1 ]; then
            atoll_finish 1 # the scheduler starts the part again, perhaps on another node
        fi

        if ((SECONDS - began_s > 60)); then
            num_deaths=0 # it has worked for a while, so earlier deaths no longer count
        fi
        num_deaths=$((num_deaths + 1))
        if ((num_deaths >= atoll_max_deaths)); then
            atoll_refuse "its supervisor keeps dying: repeat 'atoll up'"
        fi
        echo "atoll: the supervisor of $atoll_name has died with code $code" >&2
        sleep $((atoll_pause_s * num_deaths * num_deaths)) &
        wait $!
    done
}

# ---------------------------------------------------------------- before the setup

chmod -R go= "$atoll_home"/{part.json,secrets.sh}
trap 'atoll_finish 75' TERM
if [ "$atoll_mode" = tied ]; then
    atoll_stop_when_input_closes <&0 &
    atoll_watcher=$!
fi
exec </dev/null
if atoll_is_real_start; then
    : >"$atoll_home/state.json"
fi
# On the user's own machine, the part runs in the working folder itself.
if [ -z "$ATOLL_IN_PLACE" ]; then
    atoll_enter_working_copy
fi
# shellcheck source=/dev/null
. "$atoll_home/secrets.sh"
atoll_export_environment

# ---------------------------------------------------------------- the setup

# This is outside any function, so that the variables which the setup declares are global.
trap 'atoll_refuse "the setup command failed: see its output above"' EXIT
set -e
# Without the added `true`, a last line such as `[ -d env ] && ...` could make `eval` fail.
eval "$atoll_setup"$'\n\ntrue'
set +eu
trap - EXIT

# `atoll down` takes files that are newer than `set-up` for results of the training. File times have
# steps of up to 10 ms, so wait until a new file would be newer.
if [ ! -e "$atoll_home/set-up" ]; then
    touch "$atoll_home/set-up"
    sleep 0.02
fi

# ---------------------------------------------------------------- after the setup

if [ -n "$atoll_copy" ]; then
    export PATH=$atoll_home/$atoll_copy/bin:$PATH
elif [ -n "$atoll_version" ]; then
    atoll_check_version
fi
if [ -n "$atoll_program" ]; then
    atoll_check_program
fi
if [ -n "$atoll_copy" ]; then
    atoll_activate_copy
fi

case $atoll_mode in
check) exit 0 ;;
probe) exec "${atoll_command[@]}" part --probe "$atoll_home/part.json" ;;
*) atoll_keep_supervisor_running ;;
esac
