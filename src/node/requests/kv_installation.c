/* Decides when a leader installs or upgrades the built-in kv state machine. proposal_batches.c
 * appends the entry, ahead of all commands. */
#include <string.h>
#include <xxhash.h>

#include "node/node_internal.h"

enum { NEW_LOG_ENTRIES_MAX = 2 }; /* The initial membership and the first leader's no-op. */

/* Decides whether this leader must install or upgrade the built-in kv state machine, and records
 * the result in install_kv, kv_is_new and kv_is_undecided. Hashes are compared first, because
 * loading the source takes milliseconds and would delay failover. */
static void decide_kv_installation(struct node *n)
{
    struct proposals *p = &n->proposals;
    struct bytes source = bytes_of(n->options.kv_source, n->options.kv_source_size);
    p->kv_is_undecided = false;
    p->kv_is_new = false;
    p->kv_cluster_version = n->cluster_version.current;
    if (source.data == NULL) {
        return;
    }
    uint64_t hash = XXH3_64bits(source.data, source.size);
    struct machine_info installed, builtin;
    size_t count = 0;
    while (machines_list(n->machines, count, &installed)) {
        if (installed.hash == hash) {
            return;
        }
        count++;
    }
    if (count > 0 && machines_check(source, &builtin, NULL) != ERR_OK) {
        return; /* The built-in source is invalid; unit tests catch this. */
    }
    /* A member of the previous release would not recognize the new source as built in, and would
     * apply it with other limits. An installed kv is therefore kept until the upgrade is complete. */
    for (size_t i = 0; i < count && machines_list(n->machines, i, &installed); i++) {
        if (strcmp(installed.name, builtin.name) == 0) {
            p->install_kv = installed.version < builtin.version &&
                            n->cluster_version.current >= n->cluster_version.supported;
            return;
        }
    }
    /* The state has no kv. After a restart, however, the log may contain an installation that has
     * not been replayed yet. That is ruled out if the log is new, or once this leader has applied
     * its own no-op. */
    p->kv_is_undecided = raft_last_index(n->raft) > NEW_LOG_ENTRIES_MAX &&
                         n->hook_events.ready_term != raft_current_term(n->raft);
    p->kv_is_new = !p->kv_is_undecided;
    p->install_kv = p->kv_is_new;
}

void proposals_restart_kv(struct node *n)
{
    struct proposals *p = &n->proposals;
    p->install_kv = p->kv_is_new = p->kv_is_undecided = false;
    p->install_index = 0;
    if (node_is_leader(n)) {
        decide_kv_installation(n);
    }
}

static bool is_kv_entry_pending(const struct node *n)
{
    return n->proposals.install_kv || n->apply.last_applied < n->proposals.install_index;
}

void proposals_review_kv(struct node *n)
{
    const struct proposals *p = &n->proposals;
    const bool needs_decision =
        p->kv_is_undecided || p->kv_cluster_version != n->cluster_version.current;
    if (needs_decision && node_is_leader(n) && !is_kv_entry_pending(n)) {
        decide_kv_installation(n);
        if (!p->kv_is_undecided) {
            node_request_round(n);
        }
    }
}

bool proposals_is_installing_kv(const struct node *n)
{
    const struct proposals *p = &n->proposals;
    return p->kv_is_undecided || (p->kv_is_new && is_kv_entry_pending(n));
}
