/* Backing storage for struct raft_effects. Also enforces persist-before-send.
 *
 * A message that depends on a term or vote is held until RAFT_EVENT_PERSISTED reports that state as
 * durable. It is dropped if the term or role changes first. Only the latest message per recipient
 * and type is held, which bounds memory use.
 *
 * Owned by struct raft. The arrays are reused between steps. */
#ifndef MK_RAFT_OUTBOX_H
#define MK_RAFT_OUTBOX_H

#include <stdbool.h>
#include <stdint.h>

#include "raft/raft.h"

enum { OUTBOX_HELD_MAX = 2 * RAFT_MEMBERS_MAX };

struct outbox {
    struct raft_message *messages;
    uint32_t messages_count;
    uint32_t messages_capacity;
    struct raft_note *notes;
    uint32_t notes_count;
    uint32_t notes_capacity;
    struct raft_read_result *reads;
    uint32_t reads_count;
    uint32_t reads_capacity;

    struct raft_message *held; /* OUTBOX_HELD_MAX slots for messages that wait for a write */
    uint32_t held_count;

    /* This step's write: a truncation, unless truncate_from is 0, and the entries [lo, hi). */
    raft_index truncate_from;
    raft_index lo;
    raft_index hi;

    /* This step's other results; see struct raft_effects. */
    bool promise_changed;
    uint64_t record_us;
    raft_id snapshot_needed_by;
    bool snapshot_store;
    enum err result;
    raft_index propose_first;
};

void outbox_init(struct outbox *o);
void outbox_close(struct outbox *o);
/* Clears the previous step's output, except for held messages. */
void outbox_clear(struct outbox *o);

struct raft; /* raft_internal.h */

/* Queues a message in the current term and returns it for the caller to fill in. The message is
 * held until the term is durable. The pointer is valid until the next call. */
struct raft_message *outbox_send(struct raft *r, enum raft_message_type type, raft_id to);
/* Queues a vote grant, which is held until both the term and the vote are durable. */
struct raft_message *outbox_send_grant(struct raft *r, raft_id to);
/* Releases the held messages whose term and vote are now durable. */
void outbox_release(struct raft *r);
/* Discards all held messages after a term change. */
void outbox_drop_held(struct raft *r);
/* Discards held vote requests when a campaign is abandoned. Held replies are kept. */
void outbox_drop_requests(struct raft *r);

/* Queues a note in the current term and returns it for the caller to fill in. The pointer is valid
 * until the next call. */
struct raft_note *outbox_note(struct raft *r, enum raft_note_type type);
/* Queues the result of a read. */
void outbox_read(struct raft *r, struct raft_read_result result);

#endif
