/* The parts of a log entry that filters and events use, so that a hook parses each entry once. */
#ifndef MK_SCRIPT_HOOKS_COMMIT_ENTRY_H
#define MK_SCRIPT_HOOKS_COMMIT_ENTRY_H

#include "base/bytes.h"
#include "wire/entry.h"

/* Borrows from the encoded entry. Log contents are untrusted, so any part may be missing. */
struct commit_entry {
    size_t size_bytes;
    bool is_valid; /* if false, the fields below are zero */
    struct entry fields;
    /* The parts of a command. The data of a missing part is NULL. */
    struct bytes user;
    struct bytes command;   /* name */
    struct bytes arguments; /* start with a MessagePack value, which has not been validated */
};

void commit_entry_parse(struct bytes encoded, struct commit_entry *out);

#endif
