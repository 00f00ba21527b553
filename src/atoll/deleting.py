"""The one place that deletes files. It deletes only names that Atoll writes.

Any folder may also hold the user's files: a trainer logs into the run's folder, or checkpoints go
to the run's bucket. So no folder is deleted as a whole. The tables below list what Atoll writes.
Files that match are deleted one by one, and a folder goes if nothing else is left in it.

A name that a table lacks is left behind, and `atoll down` reports it. `tests/test_structure.py`
checks that nothing deletes in another way, except temporary folders that delete themselves.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from shlex import quote
from typing import Protocol


def _below(folder: str, patterns: Iterable[str]) -> list[str]:
    return [f"{folder}/{pattern}" for pattern in patterns]


def _with_drafts(names: str) -> str:
    """These files are replaced through a draft, NAME.new or .NAME.new, which a crash may leave."""
    return rf"\.?({names})(\.new)?"


# Both Python and `find` read these patterns. A group must not span a slash.
IN_STORE = (
    r"(run-id|run\.invite)",
    r"(log|snap)/[0-9]{12}",
    r"doc/(status|history|model-files|run-file|placement)/[0-9]{12}",
    r"f/[0-9]+/[0-9]{8}-[0-9]+-[0-9]+\.(step|all)\.(spare|folded|rounded)?[0-9]+",
    r"(in|to)/[^/]+/[A-Za-z0-9_-]*\.[0-9a-f]+\.[0-9]{8,12}",
    r"up/[^/]+/[A-Za-z0-9_-]*\.(pseudo-gradients|initial)-[^/]+\.[0-9]{4,}",
    r"probe/[0-9a-f]{16}",
    r"\.new/[0-9a-f]{8}-[0-9]+",
)
IN_MODEL_COPY = (r"([0-9]+\.safetensors|new)", _with_drafts(r"shard\.json"))
_OF_LEARNERS = (
    r"learners/[^/]+/(run\.invite|revoked|metrics\.jsonl|[^/]+\.over)",
    "learners/[^/]+/" + _with_drafts(r"heard\.json"),
    *_below(r"learners/[^/]+/[^/]+\.[0-9]+\.model", IN_MODEL_COPY),
)
IN_PART = (
    _with_drafts(r"start\.sh|part\.json|secrets\.sh|work\.tgz"),
    r"(stamp|ended|lock|pid|state\.json|begun|set-up|copies|copy-notes)",
    r"node-[^/]+\.(new|boot)",
    "node-[^/]+/" + _with_drafts(r"run\.invite|tunnel\.key|tunnel\.hosts"),
)
OF_ONE_ID = (
    _with_drafts(r"run\.toml|report\.json"),
    "keys/" + _with_drafts(r"secret|tunnel|server\.pem|server\.key"),
    r"tapes/[^/]+/[0-9]{8}\.tape",
    r"learners/[^/]+/run\.invite",
    "up/" + _with_drafts("has-run|was-fetched"),
    *_below("state/[^/]+", IN_STORE),
)
"""What is no longer valid in a run's folder once the run has got a new ID."""
IN_RUN_FOLDER = (
    *OF_ONE_ID,
    _with_drafts(r"page\.html|published\.jsonl"),
    "up/" + _with_drafts(r"places\.json|left-off\.json|experiment\.json|relay\.json|relay\.lock"),
    "up/" + _with_drafts(r"earlier-model|earlier-ids|earlier-account\.json"),
    r"up/claims/[0-9a-f]{64}(\.wrote)?",
    r"up/folders/[^/]+/[^/]+\.folder",
    *_below("up/here/[^/]+", IN_PART),
    *_OF_LEARNERS,
)
"""The names of its run file, logs and invites depend on the run: see `RunFolder.delete`."""
PACKAGES = "atoll-packages"
"""Beside each folder in it, NAME.files lists what was installed there (`launcher/node/bring.py`).
"""
_IN_REMOTE_PART = (
    *IN_PART,
    *_OF_LEARNERS,
    *_below("run-[0-9a-f]+", (*IN_RUN_FOLDER, _with_drafts(r"run\.invite"))),
    rf"{PACKAGES}/(atoll\.tgz|[^/]+\.files)",
    rf"{PACKAGES}/draft[^/]*/.*",
    rf"{PACKAGES}/.*/__pycache__/[^/]*\.(pyc|nbi|nbc)",
    r"copying-[A-Za-z0-9]{6}/.*",
    r"work/(.*/)?__pycache__/[^/]*\.pyc",
)
_REMOTE_NAMES = quote(r"\./(" + "|".join(_IN_REMOTE_PART) + ")")
is_stored_name = re.compile("|".join(IN_STORE)).fullmatch


class _Store(Protocol):
    def delete(self, names: Iterable[str]) -> None: ...


def delete_stored(store: _Store, names: Iterable[str]) -> None:
    """Delete files from a run's store, except those whose names aren't Atoll's."""
    store.delete(filter(is_stored_name, names))


def delete_file(path: Path) -> None:
    """Delete a file that the caller has written, if it is still there."""
    path.unlink(missing_ok=True)


def delete_if_empty(*folders: Path) -> None:
    """Delete folders that the caller has made, unless something is in them."""
    for folder in folders:
        with suppress(OSError):
            folder.rmdir()


def delete_own(folder: Path, patterns: Sequence[str]) -> None:
    """Delete the files that match, and then their folders if those are empty. Follows no link."""
    if not folder.is_dir():
        return
    # This splits at each slash that isn't part of [^/].
    steps = [re.split(r"(?<!\^)/", pattern, maxsplit=1) for pattern in patterns]
    for path in list(folder.iterdir()):
        rests = [rest for first, *rest in steps if re.fullmatch(first, path.name)]
        if path.is_dir() and not path.is_symlink():
            inner = [rest[0] for rest in rests if rest]
            if inner:
                delete_own(path, inner)
        elif [] in rests:
            delete_file(path)
    delete_if_empty(folder)


# ---------------------------------------------------------------- on other machines
# This is Bash, because Atoll may not be installed there. It runs in the folder of a part, where
# `work` is the copy of the user's working folder, and `copies` lists the files that were copied.

_STATS = r"""
not_through_links() {  # a link may lead to the user's originals, which look like our copies
    local -A is_real=([.]=1)
    local name folder
    while IFS= read -rd '' name; do
        folder=${name%/*}
        until [ -n "${is_real[$folder]}" ] || [ -L "$folder" ]; do
            [[ $folder == */* ]] && folder=${folder%/*} || folder=.
        done
        [ -L "$folder" ] || { is_real[${name%/*}]=1; printf '%s\0' "$name"; }
    done
}
stats() {  # mode-size-time name
    not_through_links | xargs -r0 stat --printf '%f-%s-%.9Y %n\0' -- 2>/dev/null
}
declare -A copied
if [ -e copies ]; then
    while IFS= read -rd '' row; do copied[${row#* }]=${row%% *}; done <copies
fi
"""
UNPACK_WORK = rf"""{_STATS}
[ -e set-up ] || [ -e begun ] || touch begun
mkdir -p work && draft=$(mktemp -d copying-XXXXXX) && tar -xzf work.tgz -C "$draft" || exit
declare -A new
while IFS= read -rd '' row; do new[${{row#* }}]=${{row%% *}}; done < <(
    cd "$draft" && find . ! -type d -print0 | stats)
rm -rf "$draft"
: >copy-notes
cd work || exit
while IFS= read -rd '' row; do
    name=${{row#* }} found=${{row%% *}}
    if [ "$found" = "${{new[$name]}}" ]; then
        continue
    elif [ "$found" = "${{copied[$name]}}" ]; then  # our copy, and it is out of date
        rm -f "$name"
    elif [ -z "${{copied[$name]}}" ]; then
        new[$name]=
        echo "keeps the ${{name#./}} that was written there, and doesn't get yours" >>../copy-notes
    elif [ -n "${{new[$name]}}" ] && [ "${{new[$name]}}" != "${{copied[$name]}}" ]; then
        aside=$(mktemp -u "$name.site-XXXX") && mv -n "$name" "$aside" || exit
        echo "had changed ${{name#./}} too: its version is now ${{aside#./}}" >>../copy-notes
    fi
done < <(printf '%s\0' "${{!copied[@]}}" "${{!new[@]}}" | sort -zu | stats)
tar -xzf ../work.tgz --skip-old-files || exit
for name in "${{!new[@]}}"; do
    [ -z "${{new[$name]}}" ] || printf '%s %s\0' "${{new[$name]}}" "$name"
done >../copies
: >../work.tgz
"""
"""Repeats at a site what the user has done at home since the last copy, and nothing else.

    the file at the site                      what happens
    is an untouched copy                      it is replaced or deleted, as at home
    was never copied, such as a checkpoint    it stays, even if home now has that name too
    is a copy that the site has changed       it stays. If it has changed at home too, it is renamed
"""
LIST_OWN = rf"""{_STATS}
own() {{
    find . -xdev -regextype posix-extended ! -type d \
        -regex {_REMOTE_NAMES} -print0
    cat {PACKAGES}/*.files 2>/dev/null | sed -z 's|^|./{PACKAGES}/|' | not_through_links
    [ -d work ] && [ ! -L work ] || return 0
    while IFS= read -rd '' row; do
        [ "${{row%% *}}" != "${{copied[${{row#* }}]}}" ] || printf './work/%s\0' "${{row#* ./}}"
    done < <(cd work && printf '%s\0' "${{!copied[@]}}" | stats)
    if [ -e set-up ]; then  # what the first setup has made
        [ ! -e begun ] || since='-newer begun'  # not what it has moved here, or mounted
        find ./work -xdev ! -type d $since ! -cnewer set-up -print0
    fi
    # Each later setup writes into its Python environment again.
    find ./work -xdev -mindepth 2 \( -name pyvenv.cfg -o -name conda-meta \) -printf '%h\0' |
        while IFS= read -rd '' env; do
            find "$env"/{{pyvenv.cfg,conda-meta,bin,lib,lib64,include,share}} -xdev ! -type d \
                -print0 2>/dev/null
        done
    true
}}
"""
"""Defines `own`, which lists Atoll's files and the working copy, but not what a command wrote."""
DELETE_LISTED = "xargs -r0 rm -f --"
"""Deletes the files that are named on standard input."""
DELETE_PART = rf"""
if cd "$part" 2>/dev/null; then
    {LIST_OWN}
    # The list has to be complete first, because it depends on some of these files.
    own | sort -zu | {DELETE_LISTED} || exit
    find . -xdev -mindepth 1 -type d -empty -delete
    left=$(pwd -P)
    cd
    if rmdir "$left" 2>/dev/null; then
        left=
    elif [ ! -L "$part" ]; then  # out of the way of the next run with this name
        left=$(mktemp -u "$HOME/${{run##*/}}-${{part##*/}}-XXXX") && mv -T "$part" "$left" || exit
    fi
    [ -z "$left" ] || {{ printf '%s\0' "$left"; find "$left" ! -type d -printf '%s %T@ %P\0'; }}
fi
[ ! -L "$part" ] || rm -f "$part"
rmdir "$run" "$HOME/.atoll" 2>/dev/null
true
"""
"""Deletes what is Atoll's in `$part`. If anything else is left, it prints where, and lists it."""
