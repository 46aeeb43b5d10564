#include "base/min.h"
#include "node/node_internal.h"

void leader_contact_on_message(struct node *n, const struct raft_message *m)
{
    if (m->type != RAFT_MESSAGE_APPEND || m->from != raft_leader(n->raft) ||
        m->term != raft_current_term(n->raft)) {
        return;
    }
    struct leader_contact *c = &n->leader_contact;
    uint64_t now_us = node_now(n);
    if (c->term != m->term) {
        *c = (struct leader_contact){.term = m->term, .last_contact_us = now_us};
        return;
    }
    c->longest_us = max_u64(c->longest_us, now_us - c->last_contact_us);
    c->last_contact_us = now_us;
}

uint64_t leader_contact_longest_us(const struct node *n)
{
    const struct leader_contact *c = &n->leader_contact;
    if (c->last_contact_us == 0 || c->term != raft_current_term(n->raft) || node_is_leader(n)) {
        return 0;
    }
    return max_u64(c->longest_us, node_now(n) - c->last_contact_us);
}
