#include "node/apply/cluster_version.h"

#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

/* The tests of rolling upgrades build this file with a higher number. */
#ifndef CLUSTER_VERSION_SUPPORTED
#define CLUSTER_VERSION_SUPPORTED MACHINES_CLUSTER_VERSION
#endif

void cluster_version_reload(struct node *n)
{
    struct cluster_version *v = &n->cluster_version;
    v->current = machines_cluster_version(n->state);
    v->supported = n->options.max_cluster_version != 0 ? n->options.max_cluster_version
                                                       : CLUSTER_VERSION_SUPPORTED;
}

uint32_t cluster_version_decode(const struct entry *e)
{
    struct reader r = reader_of(e->payload);
    uint32_t version = read_u32_max(&r, UINT32_MAX);
    return reader_end(&r) == ERR_OK ? version : 0;
}

bool cluster_version_is_obsolete(uint32_t version, const struct entry *e)
{
    /* A scenario can preset a log that has only test entries, which no rule affects. */
    return version < MACHINES_CLUSTER_VERSION_MIN &&
           (e->kind == ENTRY_COMMAND || e->kind == ENTRY_MACHINE) &&
           node_test_entry_command(e).data == NULL;
}

void cluster_version_apply(struct node *n, const struct entry *e)
{
    uint32_t version = cluster_version_decode(e);
    if (version <= n->cluster_version.current) {
        return;
    }
    machines_set_cluster_version(n->machines, version);
    n->cluster_version.current = version;
    log_info(n->ports.log, "cluster version upgraded", log_u64("version", version));
}

/* Returns the highest version supported by all members, including learners. */
static uint32_t max_common_version(struct node *n)
{
    uint32_t version = n->cluster_version.supported;
    const struct membership *members = members_current(n);
    for (uint32_t i = 0; i < members->count; i++) {
        const struct peer_link *link = peers_find(n, members->at[i].id);
        /* An absent member counts as supporting the oldest version. No command may precede the
         * first version entry, so waiting for that member would block all writes. */
        bool is_known = link != NULL && link->up && link->max_version != 0;
        uint32_t supported = is_known ? link->max_version : MACHINES_CLUSTER_VERSION_MIN;
        if (members->at[i].id != n->id && supported < version) {
            version = supported;
        }
    }
    return version;
}

void cluster_version_round(struct node *n)
{
    struct cluster_version *v = &n->cluster_version;
    if (v->current >= v->supported || !node_is_leader(n)) {
        return;
    }
    raft_term term = raft_current_term(n->raft);
    /* A new cluster gets the kv source of this release, which an older member would apply with
     * other limits. The version entry makes such a member stop and ask for an upgrade instead. */
    uint32_t version = proposals_is_kv_new(n) ? v->supported : max_common_version(n);
    const bool is_proposed = v->proposed_term == term && version <= v->proposed;
    if (version <= v->current || is_proposed) {
        return;
    }
    /* A new leader may repeat an entry that it has not applied yet, which has no effect. */
    struct buffer payload = {0};
    write_u64(&payload, version);
    const struct entry e = {.kind = ENTRY_VERSION, .payload = buffer_bytes(&payload)};
    struct raft_pos at;
    if (batch_propose_entry(n, &e, NULL, &at) == ERR_OK) {
        v->proposed = version;
        v->proposed_term = term;
    }
    buffer_close(&payload);
}
