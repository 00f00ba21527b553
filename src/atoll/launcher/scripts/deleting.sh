# shellcheck shell=bash
# The only script that deletes files. Like deleting.py, it deletes only what Atoll has written.
# It needs Bash 4 and GNU's tools, and relies on these files in the folder of a part (the syncer or
# a site):
#
#   work/       the site's copy of the user's working folder, in which the command runs
#   work.tgz    a newer copy that is still packed; empty once it is unpacked
#   copies      the signature and name of each file that was copied into work/
#   begun       created before the first setup
#   set-up      created after the first setup
#
# A signature is "MODE-SIZE-MTIME". A file that still has its signature is an untouched copy.
# In all lists, each entry ends with a zero byte.

declare run part # set by select_part in folders.sh

# Deletes the files that are named on standard input.
delete_listed_files() {
    xargs -r0 rm -f --
}

# Filters a list of names: drops those that lead through a symbolic link to a folder. Such a link
# may point to the user's originals, which look exactly like our copies.
drop_names_behind_links() {
    local -A is_real_folder=([.]=1)
    local name folder
    while IFS= read -rd '' name; do
        # Go up until a link, or until a folder that is known to be behind none.
        folder=${name%/*}
        until [ -n "${is_real_folder[$folder]}" ] || [ -L "$folder" ]; do
            if [[ $folder == */* ]]; then
                folder=${folder%/*}
            else
                folder=.
            fi
        done
        if [ ! -L "$folder" ]; then
            is_real_folder[${name%/*}]=1
            printf '%s\0' "$name"
        fi
    done
}

# Prints "SIGNATURE NAME" for each existing file that is named on standard input.
print_signatures() {
    drop_names_behind_links | xargs -r0 stat --printf '%f-%s-%.9Y %n\0' -- 2>/dev/null
}

# Reads the file `copies` into the caller's array `copied`, which maps names to signatures.
load_copied_signatures() {
    local entry
    if [ -e copies ]; then
        while IFS= read -rd '' entry; do
            copied[${entry#* }]=${entry%% *}
        done <copies
    fi
}

# ---------------------------------------------------------------- updating the working copy

# Unpacks work.tgz into work/. This applies the user's changes since the last upload, and
# nothing else. Conflicts are reported in the file `copy-notes`. Call it in the part's folder.
#
#   the file at the site                      what happens
#   is an untouched copy                      it is replaced or deleted, like the user's file
#   was never copied, such as a checkpoint    it stays, even if the user now has that name too
#   is a copy that the site has changed       it stays, renamed if the user has changed it too
update_working_copy() (
    local -A copied incoming
    load_copied_signatures
    if [ ! -e set-up ] && [ ! -e begun ]; then
        touch begun
    fi
    mkdir -p work || exit
    load_incoming_signatures || exit
    : >copy-notes

    cd work || exit
    while IFS= read -rd '' entry; do
        make_room_for_update "${entry#* }" "${entry%% *}" || exit
    done < <(printf '%s\0' "${!copied[@]}" "${!incoming[@]}" | sort -zu | print_signatures)
    tar -xzf ../work.tgz --skip-old-files || exit

    for name in "${!incoming[@]}"; do
        if [ -n "${incoming[$name]}" ]; then
            printf '%s %s\0' "${incoming[$name]}" "$name"
        fi
    done >../copies
    : >../work.tgz
)

# Fills the caller's array `incoming` with the signatures that the files in work.tgz get on this
# file system, by unpacking them into a temporary folder.
load_incoming_signatures() {
    local draft entry
    draft=$(mktemp -d copying-XXXXXX) && tar -xzf work.tgz -C "$draft" || return
    while IFS= read -rd '' entry; do
        incoming[${entry#* }]=${entry%% *}
    done < <(cd "$draft" && find . ! -type d -print0 | print_signatures)
    rm -rf "$draft"
    return 0
}

# make_room_for_update NAME SIGNATURE
# Applies the table above to one existing file in work/. Fails if it can't be renamed.
make_room_for_update() {
    local name=$1 current=$2 renamed
    local old=${copied[$name]} new=${incoming[$name]}
    if [ "$current" = "$new" ]; then
        : # it is up to date
    elif [ "$current" = "$old" ]; then
        rm -f "$name" # an untouched copy that is out of date
    elif [ -z "$old" ]; then
        incoming[$name]= # the site's own file must not be recorded as a copy
        echo "keeps the ${name#./} that was written there, and doesn't get yours" >>../copy-notes
    elif [ -n "$new" ] && [ "$new" != "$old" ]; then
        renamed=$(mktemp -u "$name.site-XXXX") && mv -n "$name" "$renamed" || return
        echo "had changed ${name#./} too: its version is now ${renamed#./}" >>../copy-notes
    fi
    return 0
}

# ---------------------------------------------------------------- removing a part

# list_own_files OWN_NAMES
# Lists Atoll's files and the working copy, but nothing that the training command has written.
# OWN_NAMES is the regular expression REMOTE_NAMES of deleting.py. Call it in the part's folder.
list_own_files() {
    find . -xdev -regextype posix-extended ! -type d -regex "$1" -print0
    cat atoll-packages/*.files 2>/dev/null | sed -z 's|^|./atoll-packages/|' |
        drop_names_behind_links
    if [ -d work ] && [ ! -L work ]; then
        list_untouched_copies
        list_files_of_first_setup
        list_python_environments
    fi
    return 0
}

# Lists the files in work/ that the user has uploaded, and that haven't changed since.
list_untouched_copies() {
    local -A copied
    local entry name
    load_copied_signatures
    while IFS= read -rd '' entry; do
        name=${entry#* }
        if [ "${entry%% *}" = "${copied[$name]}" ]; then
            printf './work/%s\0' "${name#./}"
        fi
    done < <(cd work && printf '%s\0' "${!copied[@]}" | print_signatures)
}

# Lists the files in work/ that were written between `begun` and `set-up`.
list_files_of_first_setup() {
    local not_older=()
    if [ -e begun ]; then
        not_older=(-newer begun) # the setup has only moved or mounted older files here
    fi
    if [ -e set-up ]; then
        find ./work -xdev ! -type d "${not_older[@]}" ! -cnewer set-up -print0
    fi
}

# Lists the files of virtual and conda environments in work/. Every later setup writes into these
# again, so their times don't show that they belong to the setup.
list_python_environments() {
    local environment
    find ./work -xdev -mindepth 2 \( -name pyvenv.cfg -o -name conda-meta \) -printf '%h\0' |
        while IFS= read -rd '' environment; do
            find "$environment"/{pyvenv.cfg,conda-meta,bin,lib,lib64,include,share} \
                -xdev ! -type d -print0 2>/dev/null
        done
}

# delete_part OWN_NAMES
# Deletes what list_own_files finds in $part, and then the folders that are empty.
# If other files are left, it prints their folder, and the size, time and name of each.
delete_part() {
    if cd "$part" 2>/dev/null; then
        # `sort` waits for the whole list. Deleting earlier would remove files such as `copies`,
        # from which the list is computed.
        list_own_files "$1" | sort -zu | delete_listed_files || exit
        find . -xdev -mindepth 1 -type d -empty -delete
        local real_folder
        real_folder=$(pwd -P)
        cd / || exit
        if ! rmdir "$real_folder" 2>/dev/null; then
            set_aside_leftovers "$real_folder"
        fi
    fi
    if [ -L "$part" ]; then
        rm -f "$part"
    fi
    rmdir "$run" "${run%/*}" 2>/dev/null || true # other parts or runs may be left
}

# set_aside_leftovers REAL_FOLDER
# Moves the part's folder out of the way of the next run with this name, and lists its files.
# A folder that the user has chosen, to which $part only links, stays where it is.
set_aside_leftovers() {
    local folder=$1
    if [ ! -L "$part" ]; then
        folder=$(mktemp -u "$HOME/${run##*/}-${part##*/}-XXXX") && mv -T "$part" "$folder" || exit
    fi
    printf '%s\0' "$folder"
    find "$folder" ! -type d -printf '%s %T@ %P\0'
}

# delete_part_and_log OWN_NAMES
# For Ray, where the launcher reads the log from an actor, and never downloads this file.
delete_part_and_log() {
    rm -f -- "$part/log"
    delete_part "$1"
}
