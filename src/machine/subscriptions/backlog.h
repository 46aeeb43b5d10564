/* Storage of a subscription and its backlog. Private to this directory.
 *
 * A subscription numbers the changes under its prefix consecutively from 1. One row holds all
 * changes of one command, so a batch of rows never splits a transaction. Dropped changes use
 * sequence numbers but have no row. A gap is therefore a hole in the numbering and needs no space.
 *
 * Both kinds of record are top-level fields of the kv state machine and count against the quota:
 *
 *   st["subscription/NAME"]       the fields of struct subscription, as an array
 *   st["backlog/NAME/SEQUENCE"]   [sequence, index, previous index, time, [key, record, ...]]
 *
 * SEQUENCE is the number of the row's last change in 16 hexadecimal digits. The previous index is
 * the log index of the change that precedes the row. The record of a deleted key is empty. */
#ifndef MK_MACHINE_SUBSCRIPTIONS_BACKLOG_H
#define MK_MACHINE_SUBSCRIPTIONS_BACKLOG_H

#include "machine/subscriptions/subscriptions.h"

enum {
    SUBSCRIPTION_PREFIX_BYTES_MAX = 1024,
    SUBSCRIPTION_APP_BYTES_MAX = 255,
    BACKLOG_ROW_BYTES_MAX = 4 << 20,
    BACKLOG_DISCARD_ROWS_MAX = 4096,
};

/* Copy of a stored subscription. Modifications take effect with subscription_save(). */
struct subscription {
    char name[SUBSCRIPTION_NAME_BYTES_MAX + 1];
    char app[SUBSCRIPTION_APP_BYTES_MAX + 1]; /* app that may acknowledge changes */
    uint8_t prefix[SUBSCRIPTION_PREFIX_BYTES_MAX];
    size_t prefix_bytes;
    uint64_t id; /* log index at which the subscription was created */
    bool drops;  /* on_full is "drop" */
    uint64_t max_bytes;
    uint64_t bytes;        /* size of the rows, as charged against the quota */
    uint64_t sequence;     /* sequence number of the latest change */
    uint64_t index;        /* log index of the latest change */
    uint64_t acknowledged; /* sequence number of the latest acknowledged change */
    uint64_t last_dropped; /* sequence number of the latest dropped change */
    uint64_t dropped;      /* total number of dropped changes */
};

/* Returns false if the subscription does not exist. */
bool subscription_find(struct state *state, const char *name, struct subscription *out);
void subscription_set_prefix(struct subscription *s, struct bytes prefix);
void subscription_save(struct state *state, const struct subscription *s);
/* Deletes a subscription, whose backlog must be empty. */
void subscription_delete(struct state *state, const struct subscription *s);

/* Changes that one command has made under a prefix. */
struct backlog_changes {
    struct machine_position at;
    uint32_t count;
    struct buffer pairs; /* key and record of each change, as MessagePack binaries */
};

/* The functions that modify a backlog also update *s. Except after backlog_append(), the caller must
 * then save it. */

/* Appends a row and saves *s. Returns false, with no effect, if the row needs more than
 * available_bytes or BACKLOG_ROW_BYTES_MAX. */
bool backlog_append(struct state *state, struct subscription *s,
                    const struct backlog_changes *changes, uint64_t available_bytes);
/* Records the changes as a gap. */
void backlog_drop(struct subscription *s, const struct backlog_changes *changes);
/* Deletes up to BACKLOG_DISCARD_ROWS_MAX rows that end at or before a sequence number. Returns true
 * if more such rows remain. */
bool backlog_discard(struct state *state, struct subscription *s, uint64_t sequence);

/* Appends the oldest unacknowledged batch as {version, sequence, items}. Acknowledging `sequence`
 * removes the batch. `version` is s->sequence + 1, for blocking queries. An item is either a gap,
 * {index, sequence, dropped}, or a change, {index, sequence, key, change}, where `change` is the
 * encoding of {index, after?}. The number of items exceeds `limit` only if the first row alone
 * contains more than `limit` changes. */
void backlog_read(const struct state *state, const struct subscription *s, uint32_t limit,
                  struct buffer *out);
/* Returns the age of the oldest row, or 0 if there is none. */
uint64_t backlog_age_ms(const struct state *state, const struct subscription *s,
                        int64_t cluster_time_ms);

#endif
