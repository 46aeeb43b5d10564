/* Log entry bodies. The log stores the index and term separately.
 *
 * The disk and wire format is this MessagePack array:
 *   [kind, machine, session, seq, first_sent_ms, cluster_time_ms, wall_ms, payload]
 * session is 16 bytes, or empty if it is all zeros. */
#ifndef MK_WIRE_ENTRY_H
#define MK_WIRE_ENTRY_H

#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"

/* These values are persisted and must not change. */
enum entry_kind {
    ENTRY_NOOP = 0,    /* First entry of a leader's term (§8). */
    ENTRY_COMMAND = 1, /* State machine command. */
    ENTRY_CONFIG = 2,  /* Membership change (wire/membership.h). */
    ENTRY_MACHINE = 3, /* Installs a state machine. */
    ENTRY_SESSION = 4, /* Opens a session. */
    ENTRY_TIME = 5,    /* Records only the timestamps. */
    ENTRY_SKIP = 6,    /* Skips an earlier entry (skip.h). */
    ENTRY_VERSION = 7, /* Raises the cluster version (cluster_version.h). */
    ENTRY_KIND_COUNT
};

enum { ENTRY_MACHINE_NAME_MAX = 64, ENTRY_SESSION_BYTES = 16 };

#define ENTRY_TIME_MS_MAX ((INT64_C(1) << 53) - 1)

struct entry {
    enum entry_kind kind;
    struct bytes machine; /* name; at most ENTRY_MACHINE_NAME_MAX bytes, may be empty */
    uint8_t session[ENTRY_SESSION_BYTES]; /* all zero: none */
    uint64_t seq;                         /* Number of the command within its session. */
    /* Cluster time when a command with an idempotency key was first sent, otherwise 0. See
     * sessions.h. */
    int64_t first_sent_ms;
    /* Timestamps are limited to [0, ENTRY_TIME_MS_MAX] to prevent overflow. */
    int64_t cluster_time_ms; /* Never decreases along the log. All expiration uses this clock. */
    int64_t wall_ms;         /* Leader's wall clock, which may go backward. */
    struct bytes payload;
};

/* Appends the encoding of e to out. */
void entry_encode(const struct entry *e, struct buffer *out);
/* Decodes an entry. The byte fields of out point into body. Errors: TRUNCATED, INVALID, TOO_LARGE
 * (machine name). */
enum err entry_decode(struct bytes body, struct entry *out);
/* Returns an entry's kind without validating the body, or ENTRY_KIND_COUNT if the prefix is
 * invalid. */
enum entry_kind entry_peek_kind(struct bytes body);
/* Returns the name used by hooks and the CLI, such as "noop", or "unknown". */
const char *entry_kind_name(enum entry_kind kind);

/* Context in which a command was proposed. */
struct entry_origin {
    uint64_t fence; /* a fencing token; 0: none */
    /* Names the holders of the fence (wire/fence.h); empty for a leadership token. */
    struct bytes fence_key;
    struct bytes user; /* Name of the proposing user; empty if no token was used. */
    bool is_admin;     /* State machines see the name as meta.admin instead of meta.user. */
};
/* Returns true if the payload of an ENTRY_COMMAND has a fence, without scanning the command. */
bool entry_has_fence(struct bytes payload);

/* These encode the payload of an ENTRY_COMMAND: [cmd, args], [fence, [cmd, args]],
 * [fence, [cmd, args], user, is_admin] or [fence, [cmd, args], user, is_admin, fence_key]. The
 * caller writes [cmd, args] between the two calls. */
void entry_begin_command(const struct entry_origin *origin, struct buffer *out);
void entry_end_command(const struct entry_origin *origin, struct buffer *out);
/* Returns the [cmd, args] part of a payload and stores its origin in out. */
struct bytes entry_command(struct bytes payload, struct entry_origin *out);

#endif
