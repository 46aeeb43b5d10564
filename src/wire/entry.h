/* The body of a log entry: everything but its index and term, which the log keeps.
 *
 * On disk and on the wire it is the MessagePack array
 *     [kind, machine, session, seq, offered_ms, elapsed_ms, wall_ms, payload]
 * with session of 16 bytes, or of none when it is all zero. */
#ifndef MK_WIRE_ENTRY_H
#define MK_WIRE_ENTRY_H

#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"

/* The numbers are the format: never renumber. */
enum entry_kind {
    ENTRY_NOOP = 0,    /* what a leader begins its term with (§8) */
    ENTRY_COMMAND = 1, /* for a replicated machine */
    ENTRY_CONFIG = 2,  /* a struct membership (wire/membership.h) */
    ENTRY_MACHINE = 3, /* a machine's source enters the cluster */
    ENTRY_SESSION = 4, /* a session opens */
    ENTRY_TIME = 5,    /* nothing but the time that it bears */
    ENTRY_SKIP = 6,    /* the index of an entry that is refused: node/skip.h */
    ENTRY_RULES = 7,   /* a version of the rules by which entries are applied: node/rules.h */
    ENTRY_KIND_COUNT
};

enum { ENTRY_MACHINE_NAME_MAX = 64, ENTRY_SESSION_BYTES = 16 };

#define ENTRY_TIME_MS_MAX ((INT64_C(1) << 53) - 1)

struct entry {
    enum entry_kind kind;
    struct bytes machine; /* name; at most ENTRY_MACHINE_NAME_MAX bytes, may be empty */
    uint8_t session[ENTRY_SESSION_BYTES]; /* all zero: none */
    uint64_t seq;
    int64_t offered_ms; /* of a command with a user's key: elapsed time when it was first offered;
                           else 0. The key may be forgotten by now (node/sessions.h) */
    /* All from 0 to ENTRY_TIME_MS_MAX, so that adding to them cannot overflow. */
    int64_t elapsed_ms; /* the cluster's own clock, see raft/README.md: never less than the previous
                           entry's. What expires does so by it, and by it alone */
    int64_t wall_ms;    /* what the leader's clock on the wall showed. It may go back */
    struct bytes payload;
};

/* Append the encoding of e to out. */
void entry_encode(const struct entry *e, struct buffer *out);
/* out's views point into body.
 * Errors: TRUNCATED, INVALID, TOO_LARGE (the machine's name). */
enum err entry_decode(struct bytes body, struct entry *out);
/* Under what a command was proposed. */
struct entry_origin {
    uint64_t fence;    /* a fencing token; 0: none */
    struct bytes user; /* Name of the proposing user; empty if no token was used. */
    bool is_admin;     /* State machines see the name as meta.admin instead of meta.user. */
};
/* Encode the payload of an ENTRY_COMMAND: [cmd, args], [fence, [cmd, args]] or
 * [fence, [cmd, args], user, is_admin]. The caller writes [cmd, args] between the two calls. */
void entry_begin_command(const struct entry_origin *origin, struct buffer *out);
void entry_end_command(const struct entry_origin *origin, struct buffer *out);
/* [cmd, args] of it. */
struct bytes entry_command(struct bytes payload, struct entry_origin *out);
/* The kind alone, at the cost of two comparisons; ENTRY_KIND_COUNT if body does not begin like an
 * entry. Says nothing on whether the rest is well formed. */
enum entry_kind entry_kind_of(struct bytes body);
/* "noop"; of what is no kind, "unknown". The word that hooks, tests and the CLI have for it. */
const char *entry_kind_name(enum entry_kind kind);

#endif
