#include "node/node_internal.h"

void leader_contact_on_message(struct node *n, const struct raft_message *m)
{
    if (m->type != RAFT_MESSAGE_APPEND || m->from != raft_leader(n->raft) ||
        m->term != raft_current_term(n->raft)) {
        return;
    }
    struct leader_contact *s = &n->leader_contact;
    uint64_t now_us = node_now(n);
    if (s->term != m->term) {
        *s = (struct leader_contact){.term = m->term, .last_contact_us = now_us};
        return;
    }
    uint64_t gap_us = now_us - s->last_contact_us;
    s->longest_us = gap_us > s->longest_us ? gap_us : s->longest_us;
    s->last_contact_us = now_us;
}

uint64_t leader_contact_longest_us(const struct node *n)
{
    const struct leader_contact *s = &n->leader_contact;
    if (s->last_contact_us == 0 || s->term != raft_current_term(n->raft) || node_is_leader(n)) {
        return 0;
    }
    uint64_t present_us = node_now(n) - s->last_contact_us;
    return present_us > s->longest_us ? present_us : s->longest_us;
}
