/* Decides from the listing of a lock's tickets whether a contender holds the lock, and what it must
 * wait for otherwise. Performs no I/O. lua/moonkeeper/api/lock/queue.lua explains the rules. */
#ifndef MK_CLI_EXEC_LOCK_QUEUE_H
#define MK_CLI_EXEC_LOCK_QUEUE_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"

enum {
    LOCK_LIMIT_MAX = 1000,
    LOCK_NAME_BYTES_MAX = 200,
    LOCK_KEY_BYTES = 1025,  /* capacity for any key, because other keys can share the prefix */
    LOCK_INDEX_DIGITS = 16, /* hexadecimal and zero-padded, so that tickets sort by index */
};

/* A contender's place in the queue. */
struct lock_ticket {
    char prefix[LOCK_NAME_BYTES_MAX + 8]; /* "lock/NAME/" */
    char key[LOCK_KEY_BYTES];
    uint64_t limit;
};

/* A pass over the keys before a ticket. */
struct lock_scan {
    const struct lock_ticket *own; /* borrowed */
    char cursor[LOCK_KEY_BYTES];   /* key after which the next page begins */
    bool is_complete;              /* It has reached the place of our ticket. */
    bool has_own_ticket;
    uint64_t keys_count;  /* keys that it has passed */
    uint64_t index;       /* log index of the first page */
    uint64_t limit;       /* smallest limit of the earlier tickets and ours */
    struct buffer digits; /* the LOCK_INDEX_DIGITS last characters of each earlier ticket */
    uint64_t last_version;
    char holder[64]; /* value of the first of these tickets */
};

/* Earlier tickets that suffice to keep a contender waiting. */
struct lock_obstacle {
    char first_key[LOCK_KEY_BYTES], last_key[LOCK_KEY_BYTES];
    uint64_t version;      /* of the last ticket */
    uint64_t changes_left; /* tickets that must go before the wait can end; 0: no obstacle */
    uint64_t from_index;   /* The changes before this log index have been counted. */
};

/* Appends the value of a new ticket, which names its owner. */
void lock_ticket_format(const struct lock_ticket *ticket, const char *owner, struct buffer *out);

void lock_scan_init(struct lock_scan *scan, const struct lock_ticket *own);
void lock_scan_close(struct lock_scan *scan);
/* Takes the reply to a "list" query for the keys after scan->cursor. */
void lock_scan_add_page(struct lock_scan *scan, struct bytes page);
/* Returns false, and leaves out unchanged, if the scanned tickets leave room for ours. */
bool lock_scan_find_obstacle(const struct lock_scan *scan, struct lock_obstacle *out);

#endif
