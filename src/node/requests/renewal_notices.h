/* Completes the lease renewals of a follower whose link cannot keep up with the log. Private to
 * src/node.
 *
 * A majority can commit writes faster than such a follower receives them, so it would apply its own
 * renewal only after the whole backlog. While the link is congested, the leader therefore sends the
 * result ahead of the entries. A notice may be lost; the renewal then completes as usual. */
#ifndef MK_NODE_REQUESTS_RENEWAL_NOTICES_H
#define MK_NODE_REQUESTS_RENEWAL_NOTICES_H

#include "base/bytes.h"
#include "raft/raft.h"
#include "wire/entry.h"

struct node;

/* State of the leader for one follower. */
struct renewal_notices {
    uint8_t session[ENTRY_SESSION_BYTES]; /* session of the follower's latest forwarded command */
    uint64_t period_end_us;
    uint64_t size_bytes; /* size of the notices in that period */
};

/* Records the session of a command that a peer has forwarded. */
void renewal_notices_on_forwarded(struct node *n, raft_id from, const struct entry *e);
/* Sends a notice if necessary. The command must have succeeded with this result. */
void renewal_notices_on_applied(struct node *n, const struct entry *e, struct bytes result);
/* Handles the notification "renewed": [session, seq, result]. */
void renewal_notices_receive(struct node *n, raft_id from, struct bytes params);

#endif
