#!/bin/sh
# Checks the sources for forbidden functions and text.
set -eu
cd "$(dirname "$0")/../.."
status=0

# report RULE MATCHES: prints the matches, if any, and marks the check as failed.
report() {
    if [ -n "$2" ]; then
        echo "$1:"
        echo "$2" | sed 's/^/    /'
        status=1
    fi
}

# calls PATTERN DIRECTORIES: prints calls of these C functions outside the allowed directories.
calls() {
    pattern=$1
    shift
    find src tests/swarm -name '*.[ch]' | grep -vE "^src/($*)/" | sort | xargs grep -nE "(^|[^a-z_>.])($pattern) ?\(" |
        grep -vE '^[^:]*:[0-9]*: *(/?\*|//)' || true
}

report "read the time through port/clock.h" "$(
    calls 'clock_gettime|gettimeofday|time|clock|nanosleep|usleep|sleep' 'os|guardian|daemon|cli'
)"
report "get random numbers from port/entropy.h or a seeded base/rng.h" "$(
    calls 'rand|random|srand|srandom|getrandom|getentropy|arc4random' 'os|guardian|daemon|cli'
)"
report "only the command line reads the environment" "$(
    calls 'getenv|secure_getenv|setenv|putenv' 'os|net|guardian|daemon|cli'
)"
report "create threads and processes only in os/, net/, scenario/, guardian/ and cli/" "$(
    calls 'pthread_create|thrd_create|fork|vfork' 'os|net|scenario|guardian|cli'
)"
report "bounded functions only" "$(
    calls 'strcpy|strcat|sprintf|vsprintf|gets|strtok|atoi' 'none'
)"
report "use ASSERT from base/assert.h, which is always enabled" "$(calls 'assert' 'none')"
report "include base/hash_table.h, which uses a keyed hash function" "$(
    git grep -n '<uthash.h>' -- src ':!src/base/hash_table.h' || true
)"

# A chained step, which may span lines, is "e != ERR_OK ? e : f()" or "e == ERR_OK ? f() : e".
ok='(?:ERR|EXIT)_OK\b[^;?{}]*\?\s*'
call='[^;:]*\w\('
report "return early or use goto instead of chaining steps with ?:" "$(
    grep -rPzo --include='*.[ch]' \
        "\b(\w+)\s+(?:!=\s+$ok\1\s*:$call|==\s+$ok${call}[^;]*:\s*\1;)" src | tr '\0' '\n'
)"

# The patterns are written so that this file does not match itself.
report "host-specific paths" "$(
    git grep -nIE '(^|[^a-zA-Z0-9_.~-])/(wor[k]|far[m]|hom[e]|roo[t]|Use[r]s)/' -- . || true
)"
report "unfinished work belongs in an issue" "$(
    git grep -nIwE 'TOD[O]|FIXM[E]|XX[X]|HAC[K]' -- src lua scripts tests || true
)"
exit $status
