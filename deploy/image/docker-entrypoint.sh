#!/bin/bash
# Starts SageDB without root's rights. `sage`, `redis-server` and its relatives link to this
# script, so that `sh -c 'redis-server …'` and a pod's `command` get here, too.
set -eu

sage=/usr/local/bin/sage
default_user=1000

# The last value of --dir or --data, or else of `dir` in the configuration file.
data_directory() {
    local found='' previous='' arg
    if [ -n "$config" ]; then
        found=$(sed -nE "s/^\s*dir\s+[\"']?(.*[^\"'[:space:]]).*/\1/Ip" "$config" | tail -n 1)
    fi
    for arg; do
        case $previous in --dir | --data) found=$arg ;; esac
        case $arg in '--dir '* | --data=*) found=${arg#*[ =]} ;; esac
        previous=$arg
    done
    echo "${found:-${SAGE_DATA:-$default_data}}"
}

# The owner of the first of these paths that exists.
owner() {
    stat --dereference --format %u "$@" 2>/dev/null | head -n 1
}

# Turn the arguments into those of `sage`.
case ${0##*/} in
    sage) ;;
    redis-stack-server)
        # Redis Stack's script overrides these two directives of the file.
        [ ! -f "${1:-}" ] || set -- "$1" --daemonize no --protected-mode no "${@:2}"
        set -- redis-server "$@"
        ;;
    *-server) set -- redis-server "$@" ;;
    *)
        case ${1:-} in
            -h | --help | -V | --version | --log | --log=* | --log-format*) ;;
            '' | -* | *.conf) set -- redis-server "$@" ;;
            *) "$sage" help "$1" &>/dev/null || exec "$@" ;;
        esac
        ;;
esac

config=
default_data=/data
if [ "${1:-}" = redis-server ]; then
    [ "$PWD" != / ] || cd /data
    default_data=$PWD
    # As in Redis's image, the container's published ports decide who can connect.
    export SAGE_PROTECTED_MODE=${SAGE_PROTECTED_MODE:-no}
    [ ! -f "${2:-}" ] || config=$2
    # The images of Valkey and Redis Stack take flags from these, often the password.
    read -rd '' -a more <<<"${VALKEY_EXTRA_FLAGS:-} ${REDIS_ARGS:-}" || true
    set -- "$@" "${more[@]}"
fi
[ "$EUID" = 0 ] || exec "$sage" "$@"

# The owner of SageDB's data runs it. In place of Redis, the owner of the volume comes next.
data=$(data_directory "$@")
if [ "${1:-}" = redis-server ]; then
    user=$(owner "$data/shard-1" "$data" "$(dirname "$data")")
    [ "${user:-0}" != 0 ] || user=$default_user
    as_user=(setpriv --no-new-privs --reuid "$user" --regid "$user" --clear-groups)
else
    user=$(owner "$data"/*-1 "$data/wal")
    [ "${user:-0}" != 0 ] || user=$default_user
    as_user=(setpriv --no-new-privs --reuid "$user")
fi
if ! "${as_user[@]}" true 2>/dev/null; then
    echo "warning: can't leave root without the capabilities SETUID and SETGID; start as user $user" >&2
    exec "$sage" "$@"
fi

# Redis's files keep their owner. If a step fails, the server says what it can't write.
if [[ ${1:-} =~ ^(redis-server|node|shard)$ ]]; then
    if ! "${as_user[@]}" mkdir -p "$data" 2>/dev/null || ! "${as_user[@]}" test -w "$data"; then
        mkdir -p "$data" || true
        chown --no-dereference "$user" "$data" || true
    fi
    for shard in "$data"/*; do
        if [ ! -L "$shard" ] && [ "$(owner "$shard/wal")" = 0 ]; then
            chown --recursive --no-dereference "$user" "$shard" || true
        fi
    done
fi

# Perhaps only root can read the configuration file.
[ -z "$config" ] || exec "${as_user[@]}" "$sage" redis-server - "${@:3}" <"$config"
exec "${as_user[@]}" "$sage" "$@"
