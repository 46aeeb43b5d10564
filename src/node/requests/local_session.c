/* Manages the session used for this process's proposals (sessions.h). The session is created when
 * the first command is proposed, and is opened by a log entry that precedes that command. It is
 * replaced after a long idle period. */
#include <string.h>

#include "base/assert.h"
#include "node/node_internal.h"
#include "wire/writer.h"

static void create_session(struct node *n)
{
    int64_t cluster_time_ms = node_cluster_time_ms(n);
    struct proposals *p = &n->proposals;
    entropy_fill(n->ports.entropy, p->session, sizeof p->session);
    p->session[0] |= 1;                                       /* An all-zero ID means no session. */
    p->opened_ms = cluster_time_ms > 0 ? cluster_time_ms : 1; /* 0 means no session. */
    p->used_us = node_now(n);
    p->next_seq = 1;
    p->ring_low = 1;
    p->open = false;
    p->opening_sent = false;
}

void local_session_ensure(struct node *n)
{
    struct proposals *p = &n->proposals;
    uint64_t now_us = node_now(n);
    /* Upper bound on the cluster time that has passed. */
    uint64_t idle_ms = (now_us - p->used_us) / 1000;
    /* Replace an idle session long before it can expire, but not while commands depend on it. */
    bool may_expire_soon = idle_ms > (uint64_t)n->sessions.ttl_ms / 4;
    bool has_pending = p->ring_low != p->next_seq;
    if (p->opened_ms == 0 || (may_expire_soon && !has_pending)) {
        create_session(n);
    }
    p->used_us = now_us;
}

void local_session_replace(struct node *n)
{
    struct proposals *p = &n->proposals;
    ASSERT(p->opened_ms != 0);
    log_info(n->ports.log, "session expired; opening a new session");
    /* Move the sent commands to the front of the queue, so that all keep their order. */
    TAILQ_CONCAT(&p->sent, &p->queued, link);
    TAILQ_CONCAT(&p->queued, &p->sent, link);
    if (p->ring != NULL) {
        memset(p->ring, 0, p->ring_capacity * sizeof *p->ring);
    }
    create_session(n);
    struct pending *x;
    TAILQ_FOREACH (x, &p->queued, link) {
        x->sent = false;
        if (!x->keyed) { /* A command with an idempotency key does not belong to the session. */
            x->sends = 0;
            pending_assign_seq(p, x);
        }
    }
    node_request_round(n);
}

bool local_session_needs_opening(const struct node *n)
{
    const struct proposals *p = &n->proposals;
    return p->opened_ms != 0 && !p->open && !p->opening_sent;
}

void local_session_encode_opening(struct node *n, const struct entry *times, struct buffer *out)
{
    struct proposals *p = &n->proposals;
    struct buffer payload = {0};
    write_i64(&payload, p->opened_ms);
    struct entry e = *times;
    e.kind = ENTRY_SESSION;
    e.payload = buffer_bytes(&payload);
    memcpy(e.session, p->session, sizeof e.session);
    entry_encode(&e, out);
    buffer_close(&payload);
}
