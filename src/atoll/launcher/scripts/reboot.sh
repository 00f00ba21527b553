# shellcheck shell=bash
# Starts a part (the syncer or a site) again after its SSH machine has rebooted. Needs no root.
#
# It uses the user's crontab if cron is running. Otherwise it uses a unit of the user's systemd, if
# that starts at boot ("lingering"). Either one runs a script in the part's folder, and is removed
# when the part is stopped. Machines may share a home folder, so the files have their host's name.
#
# Needs: deleting.sh ssh.sh

declare run part # set by select_part in folders.sh

boot_script=$part/node-$HOSTNAME.boot
cron_comment="# atoll:${run##*/}:${part##*/}" # ends the part's line in the crontab
unit_folder=$HOME/.config/systemd/user
unit=atoll-${run##*/}-${part##*/}-$HOSTNAME.service

# enable_start_at_boot STAMP [NAME=VALUE...]
# Arranges for start_after_boot to run at every boot, unless neither cron nor systemd can be used.
enable_start_at_boot() {
    print_boot_script "$@" >"$boot_script"
    if is_cron_running && set_cron_line "@reboot bash -l \"$boot_script\" $cron_comment"; then
        return 0
    fi
    if [ -e "/var/lib/systemd/linger/$(id -un)" ]; then
        install_systemd_unit
    fi
}

# Removes everything that enable_start_at_boot may have made.
disable_start_at_boot() {
    printf '%s\0' "$boot_script" "$unit_folder/$unit" "$unit_folder/default.target.wants/$unit" |
        delete_listed_files
    if crontab -l 2>/dev/null | grep -qF "$cron_comment" && ! set_cron_line ''; then
        echo "can't remove '$cron_comment' from the crontab" >&2
        return 1
    fi
}

# Prints a script that calls start_after_boot with these arguments, and needs no other file.
print_boot_script() {
    printf 'part=%q\n' "$part"
    declare -f main_processes is_part_running launch_in_background start_after_boot
    printf '%q ' start_after_boot "$@"
    echo
}

# start_after_boot STAMP [NAME=VALUE...]
start_after_boot() {
    sleep 20 # the setup command may need a network that isn't up yet
    if [ ! -e "$0" ]; then
        return 0 # the part was stopped meanwhile, which deletes the boot script
    fi
    local last_code
    last_code=$(cat "$part/ended" 2>/dev/null)
    if [ "$last_code" = 0 ] || [ "$last_code" = 2 ] || is_part_running; then
        return 0 # the part is done, needs the user, or was started meanwhile
    fi
    launch_in_background "$@"
    wait # systemd ends a unit when its first process exits
}

is_cron_running() {
    command -v crontab >/dev/null && grep -qsx 'crond\?' /proc/[0-9]*/comm
}

# set_cron_line LINE
# Replaces the part's line in the crontab, or removes it if LINE is empty. Other lines are kept.
set_cron_line() (
    # Several sites on one machine start at once. The lock ends with this subshell.
    exec 9<"$HOME"
    flock -w 10 9
    if ! old=$(crontab -l 2>/dev/null); then
        # Never overwrite a crontab that exists but can't be read.
        LC_ALL=C crontab -l 2>&1 | grep -q 'no crontab\|No such file' || exit 1
    fi
    new=$(printf '%s\n' "$old" | without_lines_ending_in "$cron_comment"; printf %s "$1")
    new=${new#$'\n'} # an empty crontab has left an empty first line
    if [ "$new" = "$old" ]; then
        exit 0
    elif [ -n "$new" ]; then
        printf '%s\n' "$new" | crontab -
    else
        crontab -r
    fi
)

without_lines_ending_in() {
    awk -v ending="$1" 'substr($0, length($0) - length(ending) + 1) != ending'
}

install_systemd_unit() {
    mkdir -p "$unit_folder/default.target.wants"
    printf '%s\n' \
        '[Unit]' \
        "ConditionHost=$HOSTNAME" \
        '[Service]' \
        'KillMode=mixed' \
        "ExecStart=/bin/bash -l \"$boot_script\"" >"$unit_folder/$unit"
    ln -sf "../$unit" "$unit_folder/default.target.wants/$unit"
}
