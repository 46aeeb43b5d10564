#include "node/apply/cluster_version.h"

#include "base/assert.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum { CHECK_INTERVAL_US = 5000000 };

uint32_t cluster_version_supported(const struct node *n)
{
    return n->options.max_cluster_version != 0 ? n->options.max_cluster_version
                                               : MACHINES_CLUSTER_VERSION;
}

void cluster_version_reload(struct node *n)
{
    n->cluster_version.current = machines_cluster_version(n->state);
}

uint32_t cluster_version_decode(const struct entry *e)
{
    struct reader r = reader_of(e->payload);
    uint32_t version = read_u32_max(&r, UINT32_MAX);
    return reader_end(&r) == ERR_OK ? version : 0;
}

void cluster_version_apply(struct node *n, const struct entry *e)
{
    static const uint8_t key[] = {MACHINES_KEY_SYSTEM, MACHINES_KEY_CLUSTER_VERSION};
    uint32_t version = cluster_version_decode(e);
    if (version <= n->cluster_version.current) {
        return;
    }
    struct buffer value = {0};
    write_u64(&value, version);
    enum err err = state_set(n->state, bytes_of(key, sizeof key), buffer_bytes(&value));
    ASSERT(err == ERR_OK);
    buffer_close(&value);
    n->cluster_version.current = version;
    log_info(n->ports.log, "cluster version upgraded", log_u64("version", version));
}

/* Returns the highest version supported by all members, including learners. */
static uint32_t max_common_version(struct node *n)
{
    uint32_t version = cluster_version_supported(n);
    const struct membership *members = members_current(n);
    for (uint32_t i = 0; i < members->count; i++) {
        const struct peer_link *o = peers_find(n, members->at[i].id);
        uint32_t supported = o != NULL && o->up ? o->max_version : 0;
        if (members->at[i].id != n->id && supported < version) {
            version = supported;
        }
    }
    return version;
}

void cluster_version_tick(struct node *n, uint64_t now_us)
{
    if (now_us < cluster_version_deadline(n)) {
        return;
    }
    n->cluster_version.check_us = now_us + CHECK_INTERVAL_US;
    uint32_t version = max_common_version(n);
    if (version <= n->cluster_version.current || n->apply.last_applied < n->commit_index) {
        return;
    }
    struct buffer payload = {0};
    write_u64(&payload, version);
    const struct entry e = {.kind = ENTRY_VERSION, .payload = buffer_bytes(&payload)};
    struct raft_pos at;
    batch_propose_entry(n, &e, NULL, &at); /* Retried at the next check on failure. */
    buffer_close(&payload);
}

uint64_t cluster_version_deadline(const struct node *n)
{
    return node_is_leader(n) && cluster_version_supported(n) > n->cluster_version.current
               ? n->cluster_version.check_us
               : UINT64_MAX;
}
