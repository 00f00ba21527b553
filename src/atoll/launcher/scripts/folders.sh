# shellcheck shell=bash
# Makes, finds and reads the folders of a run's parts: ~/.atoll/RUN/PART (engines/shell.py).
# A part is the syncer or one site.
#
# If the user has chosen a `folder` for a part, ~/.atoll/RUN/PART is a link to a folder in there.
# A part's file `stamp` begins with its run's ID, which tells apart two runs with the same name.

# select_part RUN_NAME PART_NAME [CHOSEN_FOLDER]
# Sets $run and $part, the two folders on which the functions of all libraries work. If the home
# folder is read-only, a folder that the user has chosen takes its place.
select_part() {
    run=$HOME/.atoll/$1
    if [[ $3 == /* && ! -w $HOME && ! -w $HOME/.atoll ]]; then
        run=$3/.atoll/$1
    fi
    part=$run/$2
}

# restore_link PART_NAME STAMP_PATTERN CANDIDATE...
# Links to the candidate folder that has this run's stamp, if the part's link is missing. A rented
# machine may come back with an empty home folder, while the volume with the part is intact.
restore_link() (
    link=$run/$1 stamp_pattern=$2
    shift 2
    if [ -e "$link" ]; then
        exit 0
    fi
    cd || exit # candidates may be relative to the home folder
    for candidate in "$@"; do
        if grep -qsE "$stamp_pattern" "$candidate/stamp"; then
            # shellcheck disable=SC2174  # only the run's own folder has to be private
            mkdir -pm 700 "$run" && ln -sfn "$(realpath "$candidate")" "$link"
        fi
    done
)

# prepare_part RUN_ID STAMP_PATTERN ATOLL_DIGEST [FOLDER FALLBACK_FOLDER]
# Unpacks the tar file on standard input into the part's folder, and runs the part's setup.
# ATOLL_DIGEST is empty if the tar file contains no copy of Atoll.
prepare_part() {
    local run_id=$1 stamp_pattern=$2 atoll_digest=$3
    shift 3
    (
        set -e
        cd
        umask 077
        make_part_folder "$@"
        claim_part_folder "$run_id" "$stamp_pattern"
        chmod 700 "$part"
        take_packages_back
        tar -xmf - --no-same-owner -C "$part"
        if [ -n "$atoll_digest" ]; then
            unpack_atoll "$atoll_digest"
        fi
    )
    # shellcheck disable=SC2181  # testing the subshell directly would switch off its `set -e`
    if [ $? != 0 ]; then
        return 1
    fi
    bash "$part/start.sh" check
}

# make_part_folder [FOLDER FALLBACK_FOLDER]
# Makes $part. With arguments, it is a link to FOLDER, or to the fallback if FOLDER is taken.
make_part_folder() {
    if (($# == 0)); then
        mkdir -p "$run" "$part"
    elif [ ! -e "$part" ]; then
        local target=$1
        mkdir -p "$run" "$(dirname "$target")"
        if ! mkdir "$target" 2>/dev/null; then
            target=$2
            mkdir -p "$target"
        fi
        ln -sfn "$(realpath "$target")" "$part"
    fi
}

# claim_part_folder RUN_ID STAMP_PATTERN
# Stamps a new folder as this run's. Fails if the folder has another run's stamp.
claim_part_folder() {
    if [ ! -s "$part/stamp" ]; then
        echo "$1-" >"$part/stamp"
    fi
    if ! grep -qE "$2" "$part/stamp"; then
        echo "$part belongs to another run: use another name" >&2
        return 1
    fi
}

# After a failed start, moves the packages that pip has installed out of the part's folder, which is
# about to be deleted. Prints where they are. That folder has no stamp, so it isn't listed as a part.
set_packages_aside() {
    local aside
    aside=$(realpath "$part").packages
    if compgen -G "$part/atoll-packages/*-*.files" >/dev/null && [ ! -e "$aside" ]; then
        mv -T "$part/atoll-packages" "$aside" && echo "$aside"
    fi
}

take_packages_back() {
    local aside
    aside=$(realpath "$part").packages
    if [ -d "$aside" ] && [ ! -e "$part/atoll-packages" ]; then
        mv -T "$aside" "$part/atoll-packages"
    fi
}

# unpack_atoll DIGEST
# Each version of Atoll gets a folder of its own, because an older one may still be running.
unpack_atoll() {
    local digest=$1
    cd "$part/atoll-packages" || return
    if [ ! -d "$digest" ]; then
        mkdir -p draft
        tar -xzmf atoll.tgz --no-same-owner -C draft
        find draft -type f -printf "$digest/%P\\0" >"$digest.files" # for list_own_files
        chmod u+x draft/bin/atoll
        mv -T draft "$digest"
    fi
}

# list_parts IS_RUNNING
# Prints four fields for each of the run's parts, each ended by a zero byte: the name, the stamp,
# "running" or the last exit code, and state.json. IS_RUNNING is a command that tests $part.
list_parts() {
    local is_running=$1 part status
    for part in "$run"/*; do
        if [ ! -e "$part/stamp" ] && [ ! -e "$part/part.json" ]; then
            continue
        fi
        if "$is_running"; then
            status=running
        else
            status=$(read_field ended)
        fi
        printf '%s\0' "${part##*/}" "$(read_field stamp)" "$status" "$(read_field state.json)"
    done
}

# read_field FILE
# The training command can write the part's files, so limit their size and drop our separator.
read_field() {
    head -c 100000 "$part/$1" 2>/dev/null | tr -d '\0'
}

# print_log NUM_LINES
print_log() {
    if [ -e "$part/log" ]; then
        tail -n "$1" "$part/log"
    fi
}

# Replaces the part's copy of the run's folder with standard input (config/run_copy.py).
save_run_copy() {
    umask 077
    cat >"$part/run.json.new" && mv -f "$part/run.json.new" "$part/run.json"
}

# Prints the name and the copy of each part that has one, each ended by a zero byte.
print_run_copies() {
    local part
    for part in "$run"/*; do
        if [ -e "$part/run.json" ]; then
            printf '%s\0' "${part##*/}" "$(head -c 10000000 "$part/run.json" | tr -d '\0')"
        fi
    done
}

# Prints "busy", or else locks the run on this machine while lines arrive on standard input. The
# lock is a process that is named after the run, so it needs no file, and can't be left behind.
hold_lock() {
    local name="atoll-up-lock:$run"
    exec 9<"$HOME"
    flock -w 10 9 # only for the moment between looking for the name and taking it
    if grep -qsxzF -f <(echo "$name") /proc/[0-9]*/cmdline; then
        echo busy
    else
        exec -a "$name" bash -c 'exec 9<&-; echo locked; while read -rt 120 _; do :; done'
    fi
}

print_part_json() {
    if [ -e "$part/part.json" ]; then
        cat "$part/part.json"
    fi
}
