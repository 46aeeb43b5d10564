/* Deduplication of commands: a command that arrives in the log twice takes effect once.
 *
 * A session belongs to one process that proposes. It is opened by an entry of its own, and numbers
 * its commands; the replicated state keeps which numbers were applied (thesis §6.3). The proposer
 * learns a result by applying the entry itself, so results are not kept.
 *
 * A key is a name that a user gave to one command ("id" of a proposal). The user may repeat the
 * command through another node, so the outcome is kept, as long as a session is; beyond a limit the
 * oldest are dropped. A command that is so old that its key may have been dropped is refused.
 *
 * Everything is kept in struct state, under the system prefix: it is part of the hash and of
 * snapshots, and the same on all nodes. Time is the elapsed time in the entries, which never goes
 * back, so records expire at the same index on all nodes. Commands of an unknown session (never
 * opened, or expired) are refused.
 *
 *     00 's' session               last_ms, low, [from, to) ...; these numbers are done
 *     00 'k' key                   elapsed_ms, error, message, result
 *     00 'e' 's'|'k' expiry_ms id  nothing; in order of expiry
 *     00 'n'                       number of keys
 *     00 'b'                       total size of the large 'k' records, in bytes */
#ifndef MK_NODE_SESSIONS_H
#define MK_NODE_SESSIONS_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "state/state.h"
#include "wire/entry.h"

/* These numbers decide outcomes: they must be the same on all nodes. */
enum {
    SESSIONS_RANGES_MAX = 128,  /* gaps remembered in one session; the oldest is closed beyond it */
    SESSIONS_KEYS_MAX = 100000, /* user's keys remembered */
    SESSIONS_RESULT_BYTES_MAX = 4096, /* of a key's outcome; a longer result is forgotten */
    /* Outcome records above the first size share a budget of the second size. When it is exhausted,
     * only the error code is kept. Together with SESSIONS_KEYS_MAX this bounds memory use. */
    SESSIONS_SMALL_RECORD_BYTES = 128,
    SESSIONS_LARGE_RECORDS_BYTES_MAX = 8 << 20,
    SESSIONS_EXPIRE_PER_ENTRY = 4,
    SESSIONS_EXPIRE_PER_TIME = 256, /* with an ENTRY_TIME: a quiet cluster gets rid of them too */
};

struct seq_range {
    uint64_t from, to; /* [from, to) */
};

/* Numbers <= low and those in the ranges were applied; ranges ascend and do not touch. */
struct session_record {
    int64_t last_ms; /* last use, to within ttl_ms / 16; it expires ttl_ms later */
    uint64_t low;
    uint32_t ranges_count;
    struct seq_range ranges[SESSIONS_RANGES_MAX + 1];
};

/* To begin, set the first two fields and zero the rest. The others are a cache, so that most
 * commands need not read the state: the session used last, and the time before which nothing
 * expires. The state has an older record of that session until sessions_settle(). */
struct sessions {
    struct state *state; /* borrowed */
    int64_t ttl_ms;
    bool has_latest;
    uint8_t latest_id[ENTRY_SESSION_BYTES];
    struct session_record latest;
    bool unsettled;         /* the latest has changed since it was written to the state */
    int64_t quiet_until_ms; /* no record expires before; 0: not known */
};

/* The outcome of a command, kept for a key. Views. */
struct outcome {
    enum err err;
    struct bytes message;
    struct bytes result; /* MessagePack */
    bool result_forgotten;
};

enum session_verdict {
    SESSION_FRESH,     /* apply it, then sessions_record() */
    SESSION_DUPLICATE, /* it was applied before: do nothing */
    SESSION_EXPIRED,   /* refuse it */
};

/* e->session is a session's id if e->seq > 0, and a key if e->seq is 0. A command without it is
 * always fresh. For the duplicate of a key, *outcome is the first one's outcome (borrowed until the
 * next write). */
enum session_verdict sessions_check(struct sessions *s, const struct entry *e,
                                    struct outcome *outcome);
/* The command was applied. outcome matters for keys. */
void sessions_record(struct sessions *s, const struct entry *e, const struct outcome *outcome);

/* Write the cached record to the state. Call it before the state is hashed or saved. */
void sessions_settle(struct sessions *s);

/* Is the session of this id known? */
bool sessions_has(struct sessions *s, const uint8_t *id);
/* False: there is no record that could expire. */
bool sessions_wait(const struct sessions *s);

/* Apply an ENTRY_SESSION whose payload is the MessagePack integer opened_ms, the proposer's idea of
 * the time. Opening twice is harmless. Errors: EXPIRED: too old to be told from a session that was
 * open and has expired; INVALID. */
enum err sessions_open(struct sessions *s, const struct entry *e);

/* Drop what has expired by time_ms, and the oldest keys beyond the limit: at most records_max
 * sessions and as many keys. */
void sessions_expire(struct sessions *s, int64_t time_ms, uint32_t records_max);

/* The state was replaced: forget the cache. */
void sessions_replaced(struct sessions *s);

#endif
