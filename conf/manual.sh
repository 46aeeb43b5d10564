#!/bin/sh
# Generates the manual page from the built-in help: conf/manual.sh PROGRAM > moonkeeper.1
set -eu
program=$1

# Escapes standard input for roff and preserves its line breaks.
verbatim() {
    echo .nf
    sed -e 's/\\/\\e/g' -e 's/-/\\-/g' -e "s/^[.']/\\\\\\&&/"
    echo .fi
}

# section MACRO TITLE TOPIC: prints the help for a command or topic as a section.
section() {
    printf '.%s "%s"\n' "$1" "$2"
    "$program" help "$3" | verbatim
}

overview=$("$program" help)
version=$("$program" version -o simple)
printf '.TH MOONKEEPER 1 "" "moonkeeper %s"\n.SH NAME\n' "$version"
printf '%s\n' "$overview" | sed -n '1s/^\(moonkeeper\): \(.*\)\.$/\1 \\- \2/p'
printf '.SH SYNOPSIS\n'
printf '%s\n' "$overview" | sed 1,2d | verbatim
printf '.SH COMMANDS\n'
for name in $(printf '%s\n' "$overview" | sed -n 's/^  \([a-z][a-z-]*\) .*/\1/p'); do
    [ "$name" = help ] || section SS "$name" "$name"
done
for topic in $(printf '%s\n' "$overview" | sed -n 's/^moonkeeper help \([a-z]*\) .*/\1/p'); do
    section SH "$(echo "$topic" | tr '[:lower:]' '[:upper:]')" "$topic"
done
