# shellcheck shell=bash
# Starts, finds and stops a run's parts (the syncer and sites) on an SSH machine, and lets sites
# open tunnels to that machine (engines/ssh.py).

declare part # set by select_part in folders.sh

# ---------------------------------------------------------------- processes

# Prints the process IDs of the part's start.sh and of its supervisor.
main_processes() {
    grep -lsz -e "^$part/start.sh$" -e "^$part/part.json$" /proc/[0-9]*/cmdline | cut -d/ -f3
}

# Prints the IDs of all of the part's processes. They inherit ATOLL_PART, so even orphans are found.
all_processes() {
    grep -lsz "^ATOLL_PART=$part$" /proc/[0-9]*/environ | cut -d/ -f3
}

is_part_running() {
    [ -n "$(main_processes)" ]
}

# See list_parts in folders.sh, which is sent with every call.
list_ssh_parts() {
    list_parts is_part_running
}

# start_part STAMP [NAME=VALUE...]
# Starts the part with these environment variables, unless it is running.
start_part() {
    if is_part_running; then
        return 0
    fi
    launch_in_background "$@"
    # Only return once the next poll will find the part, or the part has already exited.
    while kill -0 $! 2>/dev/null && ! is_part_running; do
        sleep 0.1
    done
}

# launch_in_background STAMP [NAME=VALUE...]
# Runs start.sh in a session of its own, so that it outlives the SSH connection.
launch_in_background() {
    cd "$part" && : >ended && : >state.json && : >asked-to-stop && echo "$1" >stamp || exit
    shift
    env ATOLL_PART="$part" "$@" setsid bash "$part/start.sh" >>log 2>&1 </dev/null &
}

# Sends SIGTERM to the part's process group, or else to its main processes.
ask_part_to_stop() {
    local pid
    for pid in $(main_processes); do
        echo yes >"$part/asked-to-stop" # then the machine doesn't announce that it is idle
        kill -- "-$pid" || kill "$pid"
    done 2>/dev/null
    return 0
}

# wait_then_kill_part TIMEOUT_S
# Waits for the part to stop, and then kills all processes that are left of it.
wait_then_kill_part() {
    local timeout_s=$1 pid
    while is_part_running && ((SECONDS < timeout_s)); do
        sleep 0.3
    done
    for pid in $(all_processes); do
        kill -KILL "$pid" 2>/dev/null
    done
    return 0
}

# ---------------------------------------------------------------- keys

# authorize_key LINE
# Adds a line to the user's authorized_keys, unless it is there already. If that file is read-only,
# the sites can't open tunnels, and `atoll up` relays their traffic.
authorize_key() {
    local line=$1 keys=$HOME/.ssh/authorized_keys
    umask 077
    mkdir -p "$HOME/.ssh" 2>/dev/null
    if grep -qsxF "$line" "$keys" || ! touch -a "$keys" 2>/dev/null || [ ! -w "$keys" ]; then
        return 0
    fi
    if [ -n "$(tail -c1 "$keys" 2>/dev/null)" ]; then
        echo >>"$keys" # the last line has no line break
    fi
    echo "$line" >>"$keys"
}

# revoke_keys PATTERN
# Removes the matching lines from the user's authorized_keys.
revoke_keys() {
    local pattern=$1 keys=$HOME/.ssh/authorized_keys
    if grep -qs "$pattern" "$keys"; then
        sed -i --follow-symlinks "/$pattern/d" "$keys"
    fi
}

print_host_keys() {
    cat /etc/ssh/ssh_host_*_key.pub 2>/dev/null || true
}

# scan_host_keys KEY_TYPES TIMEOUT_S [HOST PORT]...
# Prints the keys of the SSH servers that answer. The last line ends with "proxy" if this machine
# has an HTTPS proxy, through which it may reach servers that didn't answer.
scan_host_keys() {
    local key_types=$1 timeout_s=$2
    shift 2
    while (($# > 0)); do
        ssh-keyscan -t "$key_types" -T "$timeout_s" -p "$2" "$1" &
        shift 2
    done
    wait
    echo "${HTTPS_PROXY:+proxy}${https_proxy:+proxy}"
}
