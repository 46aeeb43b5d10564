#include "base/min.h"
#include "node/node_internal.h"

void catch_up_on_message(struct node *n, const struct raft_message *m)
{
    struct catch_up *c = &n->catch_up;
    if (c->done || m->type != RAFT_MESSAGE_APPEND || m->from != raft_leader(n->raft) ||
        m->term != raft_current_term(n->raft) || m->term == c->term) {
        return;
    }
    c->term = m->term;
    c->index = max_u64(c->index, m->append.commit_index);
}

bool node_has_caught_up(const struct node *n)
{
    return n->catch_up.done;
}

void catch_up_limit_replay(struct node *n, raft_index index)
{
    if (index < n->catch_up.replay_index) {
        n->catch_up.replay_index = index;
        if (n->scripts != NULL) {
            script_host_set_replay_index(n->scripts, index);
        }
    }
}

static bool is_founder(const struct node *n)
{
    struct membership first;
    return membership_decode(buffer_bytes(&store_identity(n->store)->bootstrap), &first) ==
               ERR_OK &&
           membership_find(&first, n->id) != NULL;
}

/* A node starts at the end of the log that it had. A node without a log starts where it joins, and a
 * founding member has joined at the first entry, however late it hears from the leader. Entries that
 * a snapshot has replaced in the meantime count as earlier ones. */
static raft_index find_start_index(const struct node *n)
{
    const struct catch_up *c = &n->catch_up;
    const bool has_joined = c->replay_index == 0 && !is_founder(n);
    return max_u64(has_joined ? c->index : c->replay_index, n->compacted_index);
}

static void finish(struct node *n)
{
    n->catch_up.done = true;
    n->view_stale = true;
    catch_up_limit_replay(n, n->apply.last_applied); /* The rest was uncommitted at startup. */
    n->catch_up.start_index = find_start_index(n);
}

void catch_up_round(struct node *n)
{
    struct catch_up *c = &n->catch_up;
    if (c->done) {
        return;
    }
    if (n->stuck.at != 0) { /* A stuck node cannot advance further. */
        finish(n);
        return;
    }
    raft_index applied = n->apply.last_applied;
    struct machine_info first;
    if (raft_leader(n->raft) != 0 && applied >= c->index &&
        raft_term_at(n->raft, applied) == raft_current_term(n->raft) &&
        (n->options.kv_source == NULL || machines_list(n->machines, 0, &first))) {
        finish(n);
    }
}
