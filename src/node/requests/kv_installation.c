/* Decides when a leader installs or upgrades the built-in kv state machine. proposal_batches.c
 * appends the entry, ahead of all commands. */
#include <string.h>
#include <xxhash.h>

#include "base/assert.h"
#include "base/lifecycle.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/view.h"

enum { NEW_LOG_ENTRIES_MAX = 2 }; /* The initial membership and the first leader's no-op. */

static void set_state(struct proposals *p, enum kv_installation state)
{
    /* A decision can have any of these results. A change of the leader leads to KV_SETTLED. */
    enum {
        TO_DECISION = TO(KV_SETTLED) | TO(KV_UNDECIDED) | TO(KV_INSTALL_DUE) | TO(KV_UPGRADE_DUE)
    };
    static const uint32_t successors[] = {
        [KV_SETTLED] = TO_DECISION,
        [KV_UNDECIDED] = TO_DECISION,
        [KV_INSTALL_DUE] = TO(KV_INSTALL_APPENDED) | TO(KV_SETTLED),
        [KV_INSTALL_APPENDED] = TO_DECISION,
        [KV_UPGRADE_DUE] = TO(KV_SETTLED),
    };
    ASSERT(lifecycle_allows(successors, p->kv, state));
    p->kv = state;
}

/* Determines whether this leader must install or upgrade the built-in kv state machine. Hashes are
 * compared first, because loading the source takes milliseconds and would delay failover. */
static enum kv_installation examine_installed_kv(struct node *n)
{
    struct bytes source = bytes_of(n->options.kv_source, n->options.kv_source_size);
    if (source.data == NULL) {
        return KV_SETTLED;
    }
    uint64_t hash = XXH3_64bits(source.data, source.size);
    struct machine_info installed, builtin;
    size_t count = 0;
    while (machines_list(n->machines, count, &installed)) {
        if (installed.hash == hash) {
            return KV_SETTLED;
        }
        count++;
    }
    if (count > 0 && machines_check(source, &builtin, NULL) != ERR_OK) {
        return KV_SETTLED; /* The built-in source is invalid; unit tests catch this. */
    }
    /* A member of the previous release would not recognize the new source as built in, and would
     * apply it with other limits. An installed kv is therefore kept until the upgrade is complete. */
    for (size_t i = 0; i < count && machines_list(n->machines, i, &installed); i++) {
        if (strcmp(installed.name, builtin.name) == 0) {
            const bool can_upgrade = installed.version < builtin.version &&
                                     n->cluster_version.current >= n->cluster_version.supported;
            return can_upgrade ? KV_UPGRADE_DUE : KV_SETTLED;
        }
    }
    /* The state has no kv. After a restart, however, the log may contain an installation that has
     * not been replayed yet. That is ruled out if the log is new, or once this leader has applied
     * its own no-op. */
    const bool may_be_in_log = raft_last_index(n->raft) > NEW_LOG_ENTRIES_MAX &&
                               n->hook_events.ready_term != raft_current_term(n->raft);
    return may_be_in_log ? KV_UNDECIDED : KV_INSTALL_DUE;
}

static void decide_kv_installation(struct node *n)
{
    n->proposals.kv_cluster_version = n->cluster_version.current;
    set_state(&n->proposals, examine_installed_kv(n));
}

void proposals_restart_kv(struct node *n)
{
    struct proposals *p = &n->proposals;
    set_state(p, KV_SETTLED);
    p->install_index = 0;
    if (node_is_leader(n)) {
        decide_kv_installation(n);
    }
}

bool proposals_is_kv_due(const struct node *n)
{
    return n->proposals.kv == KV_INSTALL_DUE || n->proposals.kv == KV_UPGRADE_DUE;
}

void proposals_on_kv_appended(struct node *n, raft_index index)
{
    struct proposals *p = &n->proposals;
    set_state(p, p->kv == KV_INSTALL_DUE ? KV_INSTALL_APPENDED : KV_SETTLED);
    p->install_index = index;
}

bool proposals_is_kv_new(const struct node *n)
{
    return n->proposals.kv == KV_INSTALL_DUE || n->proposals.kv == KV_INSTALL_APPENDED;
}

static bool is_kv_entry_pending(const struct node *n)
{
    return proposals_is_kv_due(n) || n->apply.last_applied < n->proposals.install_index;
}

void proposals_review_kv(struct node *n)
{
    const struct proposals *p = &n->proposals;
    const bool needs_decision =
        p->kv == KV_UNDECIDED || p->kv_cluster_version != n->cluster_version.current;
    if (needs_decision && node_is_leader(n) && !is_kv_entry_pending(n)) {
        decide_kv_installation(n);
        if (p->kv != KV_UNDECIDED) {
            node_request_round(n);
        }
    }
}

bool proposals_is_installing_kv(const struct node *n)
{
    const struct proposals *p = &n->proposals;
    return p->kv == KV_UNDECIDED || (proposals_is_kv_new(n) && is_kv_entry_pending(n));
}

/* ---- commands that need the upgrade ---------------------------------------------------------- */

/* Returns true if a branch of a transaction contains "add". The search is bounded, because the state
 * machine rejects whatever it misses. */
static bool has_add(struct bytes txn, unsigned levels_left)
{
    static const char *const branches[] = {"ops", "otherwise"};
    for (size_t i = 0; i < sizeof branches / sizeof *branches; i++) {
        struct reader r = reader_of(view_get(txn, branches[i]));
        for (uint32_t left = read_array(&r); left > 0 && r.err == ERR_OK; left--) {
            const struct bytes op = read_raw(&r);
            char name[8];
            view_text(op, "op", name, sizeof name);
            if (strcmp(name, "add") == 0) {
                return true;
            }
            if (strcmp(name, "txn") == 0 && levels_left > 0 && has_add(op, levels_left - 1)) {
                return true;
            }
        }
    }
    return false;
}

enum err proposals_check_kv_command(const struct node *n, const struct machine_request *q,
                                    struct errmsg *errmsg)
{
    enum { NESTED_LEVELS_MAX = 3 };
    /* A node that has not caught up does not know the cluster version yet. */
    const uint32_t version = n->catch_up.done ? n->cluster_version.current : 0;
    if (version == 0 || version >= AUTH_KV_ADD_CLUSTER_VERSION || !bytes_is(q->machine, "kv")) {
        return ERR_OK;
    }
    if (bytes_is(q->name, "add") ||
        (bytes_is(q->name, "txn") && has_add(q->args, NESTED_LEVELS_MAX))) {
        return err_format(errmsg, ERR_VERSION, "cannot add to a key until all nodes are upgraded");
    }
    return ERR_OK;
}
