#include "base/min.h"
#include "node/node_internal.h"

void catch_up_on_message(struct node *n, const struct raft_message *m)
{
    struct catch_up *c = &n->catch_up;
    const bool is_leader_append = m->type == RAFT_MESSAGE_APPEND &&
                                  m->from == raft_leader(n->raft) &&
                                  m->term == raft_current_term(n->raft);
    /* Only the first append of a term counts. Otherwise, the goal would keep moving under load. */
    if (c->done || !is_leader_append || m->term == c->term) {
        return;
    }
    c->term = m->term;
    c->index = max_u64(c->index, m->append.commit_index);
}

bool node_has_caught_up(const struct node *n)
{
    return n->catch_up.done;
}

bool catch_up_is_recovering(const struct node *n)
{
    return !n->catch_up.done && n->apply.last_applied < n->catch_up.recovered_index;
}

bool catch_up_is_age_unknown(const struct node *n)
{
    return !n->catch_up.done && n->catch_up.is_commit_lost;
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

/* Returns the last entry that precedes this process. That is normally the end of the replayed log.
 * A node that had no log starts at the commit index that it found when it joined, unless it is a
 * founding member, for which every entry is new. In each case, the entries that a snapshot has
 * replaced in the meantime count as earlier ones. */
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

/* Tests the conditions that catch_up.h lists. kv is the first state machine to be installed. */
static bool has_current_state(const struct node *n)
{
    const raft_index applied = n->apply.last_applied;
    const raft_term term = raft_current_term(n->raft);
    /* A snapshot chunk also names the leader, but only an append reports its commit index. */
    const bool knows_goal = node_is_leader(n) || n->catch_up.term == term;
    struct machine_info first;
    return knows_goal && applied >= n->catch_up.index && raft_term_at(n->raft, applied) == term &&
           (n->options.kv_source == NULL || machines_list(n->machines, 0, &first));
}

void catch_up_round(struct node *n)
{
    if (n->catch_up.done || raft_leader(n->raft) == 0) {
        return;
    }
    /* A stuck node cannot advance further, so there is nothing to wait for. */
    if (n->stuck.at != 0 || has_current_state(n)) {
        finish(n);
    }
}
