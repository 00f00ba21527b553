"""Bash code that brings a part back after its SSH machine has rebooted. It needs no root.

It uses the user's crontab if cron is running. Otherwise it uses a unit of the user's systemd, if
that starts at boot ("lingering"). Either one runs a script in the part's folder, and is removed
when the part is stopped. Machines may share a home folder, so the files have their host's name.
"""

from __future__ import annotations

from shlex import quote

from atoll.deleting import DELETE_LISTED

NETWORK_S = 20
"""At boot, the setup command may need a network that isn't up yet."""
_NAMES = """\
again=$part/node-$HOSTNAME.boot
mark="# atoll:${run##*/}:${part##*/}"
units=$HOME/.config/systemd/user
unit=atoll-${run##*/}-${part##*/}-$HOSTNAME.service
set_cron_line() (
    exec 9<"$HOME"; flock -w 10 9  # sites on one machine start at once
    if ! old=$(crontab -l 2>/dev/null); then
        LC_ALL=C crontab -l 2>&1 | grep -q 'no crontab\\|No such file' || exit 1
    fi
    new=$(printf '%s\\n' "$old" | awk -v mark="$mark" \\
        'substr($0, length($0) - length(mark) + 1) != mark'; printf %s "$1")
    new=${new#$'\\n'}
    if [ "$new" = "$old" ]; then exit 0; fi
    if [ -n "$new" ]; then printf '%s\\n' "$new" | crontab -; else crontab -r; fi
)
"""
_ADD = """\
printf '%s\\n' "part=$(printf %q "$part")" {script} >"$again"
has_cron() {{ command -v crontab && grep -qsx 'crond\\?' /proc/[0-9]*/comm; }} >/dev/null
if has_cron && set_cron_line "@reboot bash -l \\"$again\\" $mark"; then
    :
elif [ -e "/var/lib/systemd/linger/$(id -un)" ]; then
    mkdir -p "$units/default.target.wants"
    printf '%s\\n' '[Unit]' "ConditionHost=$HOSTNAME" '[Service]' 'KillMode=mixed' \\
        "ExecStart=/bin/bash -l \\"$again\\"" >"$units/$unit"
    ln -sf "../$unit" "$units/default.target.wants/$unit"
fi
"""
REMOVE_AT_BOOT = f"""{_NAMES}\
printf '%s\\0' "$again" "$units/$unit" "$units/default.target.wants/$unit" | {DELETE_LISTED}
if crontab -l 2>/dev/null | grep -qF "$mark"; then
    set_cron_line '' || {{ echo "can't remove '$mark' from the crontab" >&2; exit 1; }}
fi
"""


def add_at_boot(start: str) -> str:
    """Code that has the code `start` run at boot, unless the part has ended for good by then."""
    script = f"""sleep {NETWORK_S}
[ -e "$0" ] || exit 0  # it was stopped meanwhile
case $(cat "$part/ended" 2>/dev/null) in 0 | 2) exit 0 ;; esac
{start}
wait  # systemd ends a unit with its first process"""
    return _NAMES + _ADD.format(script=quote(script))
