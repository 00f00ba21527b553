# shellcheck shell=bash
# Lists, reads and deletes the files in a part's folder, for downloads (engines/part_files.py).
# Lists of names, in and out, are relative to that folder, and each name ends with a zero byte.
#
# Needs: deleting.sh

declare part # set by select_part in folders.sh

# Changes to the part's folder. If there is none, the script ends successfully, without output.
enter_part_folder() {
    if [ ! -d "$part" ]; then
        exit 0
    fi
    cd "$part" || exit
}

# Prints the size, time and name of each file that was created or changed after the first setup.
list_new_files() {
    local only_new=()
    enter_part_folder
    if [ -e set-up ]; then
        # Unlike the modification time, the change time (ctime) of a file can't be set back.
        only_new=(-cnewer set-up)
    fi
    find . -xdev -path ./atoll-packages -prune -o -type f "${only_new[@]}" -printf '%s %T@ %P\0'
}

# list_files_that_are_no_results OWN_NAMES
# Lists Atoll's own files and the uploaded working folder: see list_own_files in deleting.sh.
list_files_that_are_no_results() {
    enter_part_folder
    list_own_files "$1"
}

# has_no_results OWN_NAMES
# Succeeds if the part has no new files besides Atoll's own and its logs (node/notifier.py).
has_no_results() {
    local results
    cd "$part" || return
    results=$(comm -z -23 \
        <(list_new_files | cut -zd' ' -f3- | sed -z 's|^|./|' | sort -z) \
        <({ printf '%s\0' ./log ./standby.log && list_own_files "$1"; } | sort -z) | wc -c)
    [ "$results" = 0 ]
}

# print_if_not_empty FOLDER
# Prints one character if this subfolder has entries. A missing folder counts as empty, but any
# other error is a failure: an unreadable disk must not look like a lost one.
print_if_not_empty() {
    local output
    if output=$(LC_ALL=C ls -A "$part/$1" 2>&1); then
        echo "${output:0:1}"
    elif [[ $output != *'No such file'* ]]; then
        echo "$output" >&2
        return 1
    fi
}

# Prints the SHA-256 digests of the files that are named on standard input.
print_digests() {
    cd "$part" && xargs -0 sha256sum --
}

# Prints the contents of the files that are named on standard input, one after the other.
print_contents() {
    cd "$part" && xargs -0 cat --
}

# Deletes the files that are named on standard input.
delete_fetched_files() {
    enter_part_folder
    delete_listed_files
}
