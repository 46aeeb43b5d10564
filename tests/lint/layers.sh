#!/bin/sh
# A directory of src/ may include headers only from itself and from earlier directories in the list.
# The only public header of raft/ is raft.h. call_layers.py checks the layers inside node/ and
# script/.
set -eu
cd "$(dirname "$0")/../.."

order="base calendar raft port wire auth state store os net lua machine script config node backup guardian daemon checker sim scenario cli"

bad=$(
    allowed=
    for dir in $order; do
        allowed="$allowed $dir"
        [ -d "src/$dir" ] || continue
        # file:line:included path
        grep -rn --include='*.[ch]' '^#include "' "src/$dir" |
            sed 's/^\([^:]*:[0-9]*\):#include "\([^"]*\)".*/\1 \2/' |
            while read -r location included; do
                case " $allowed " in
                *" ${included%%/*} "*) ;;
                *) echo "$location: $dir/ may not include $included: only$allowed" ;;
                esac
                case $included in
                raft/raft.h) ;;
                raft/*) [ "$dir" = raft ] ||
                    echo "$location: raft.h is the only public header of raft/" ;;
                esac
            done
    done
    for dir in src/*/; do
        name=$(basename "$dir")
        case " $order " in
        *" $name "*) ;;
        *) echo "src/$name: not in the list of tests/lint/layers.sh" ;;
        esac
    done
)
if [ -n "$bad" ]; then
    echo "$bad"
    exit 1
fi
