/* Builds the node status map, to which each put_ function appends one or more keys with their
 * values. Also provides the counters that are read without building the map. */
#include <stdio.h>
#include <string.h>

#include "node/health/backlogs.h"
#include "node/node_internal.h"
#include "wire/map.h"
#include "wire/problem.h"
#include "wire/writer.h"

const struct node_counters *node_counters(const struct node *n)
{
    return &n->counters;
}

uint64_t node_pending(const struct node *n)
{
    return n->proposals.count + n->reads.count - n->reads.standing_count;
}

static const char *progress_name(enum raft_progress_mode mode)
{
    switch (mode) {
    case RAFT_PROBE:
        return "probe";
    case RAFT_REPLICATE:
        return "replicate";
    case RAFT_SNAPSHOT:
        break;
    }
    return "snapshot";
}

static void put_u64_or_nil(struct buffer *out, const char *key, bool known, uint64_t value)
{
    write_text(out, key);
    if (known) {
        write_u64(out, value);
    } else {
        write_nil(out);
    }
}

static void put_text_or_nil(struct buffer *out, const char *key, const char *text)
{
    write_text(out, key);
    if (text != NULL) {
        write_text(out, text);
    } else {
        write_nil(out);
    }
}

/* Writes the link error, or nil if the link is up. */
static void put_link_error(const struct node *n, struct buffer *out, raft_id peer)
{
    struct transport_error error;
    write_text(out, "error");
    if (!transport_find_error(n->ports.transport, peer, &error)) {
        write_nil(out);
        return;
    }
    struct errmsg text;
    err_format(&text, ERR_UNREACHABLE, "no link for %.1f s: %s", (double)error.duration_us / 1e6,
               error.reason);
    write_text(out, text.text);
}

/* Writes per-peer status. Only the leader has replication progress and append round-trip times;
 * other nodes report ping times. */
static void put_peers(struct node *n, struct buffer *out, const struct raft_status *s)
{
    bool is_leader = s->role == RAFT_LEADER;
    write_text(out, "peers");
    write_array(out, s->peers_count);
    for (uint32_t i = 0; i < s->peers_count; i++) {
        const struct raft_peer_status *p = &s->peers[i];
        const struct peer_link *link = peers_find(n, p->id);
        uint64_t round_trip_us = is_leader && p->round_trip_us > 0
                                     ? p->round_trip_us
                                     : transport_round_trip_us(n->ports.transport, p->id);
        struct open_map map = map_begin(out);
        write_text_field(out, "id", members_name(n, p->id));
        put_u64_or_nil(out, "match", is_leader, p->match);
        put_u64_or_nil(out, "next", is_leader, p->next);
        put_u64_or_nil(out, "lag", is_leader,
                       s->last.index > p->match ? s->last.index - p->match : 0);
        put_u64_or_nil(out, "rtt_us", round_trip_us > 0, round_trip_us);
        put_text_or_nil(out, "mode", is_leader ? progress_name(p->mode) : NULL);
        write_bool_field(out, "online", link != NULL && link->up);
        write_bool_field(out, "was_heard", link != NULL && link->health.was_heard);
        put_link_error(n, out, p->id);
        put_text_or_nil(out, "duplicate", transport_find_duplicate(n->ports.transport, p->id));
        map_end(map);
    }
}

static void put_state(struct node *n, struct buffer *out)
{
    struct state_hash hash = state_hash(n->state);
    char text[32 + 1]; /* 128 bits in hexadecimal */
    snprintf(text, sizeof text, "%016llx%016llx", (unsigned long long)hash.hi,
             (unsigned long long)hash.lo);
    write_text(out, "state");
    struct open_map map = map_begin(out);
    write_u64_field(out, "entries", state_count(n->state));
    write_u64_field(out, "bytes", state_bytes(n->state));
    write_text_field(out, "hash", text);
    write_text(out, "quota");
    quota_write_status(n, out);
    write_u64_field(out, "proposal_bytes_max", n->options.proposal_bytes_max);
    map_end(map);
}

static void put_stalls(const struct node *n, struct buffer *out)
{
    write_text(out, "stalls");
    struct open_map map = map_begin(out);
    write_u64_field(out, "disk_us", health_disk_stall_us(n));
    write_u64_field(out, "commit_us", n->health.commit.duration_us);
    write_u64_field(out, "apply_us", n->health.apply.duration_us);
    write_u64_field(out, "scripts_us", n->health.scripts.duration_us);
    map_end(map);
}

static void put_health(struct node *n, struct buffer *out)
{
    struct problems problems = {0};
    node_check_health(n, &problems);
    write_bool_field(out, "ready", problems_find_critical(&problems) == NULL);
    write_text(out, "problems");
    problems_write(&problems, out);
    problems_close(&problems);
}

/* Writes the stuck status, or nil. */
static void put_stuck(const struct node *n, struct buffer *out)
{
    static const char *const reasons[] = {
        [STUCK_CRASHED] = "crashed",   [STUCK_FAILED] = "failed",
        [STUCK_SKIPPED] = "skipped",   [STUCK_VERSION] = "version",
        [STUCK_OBSOLETE] = "obsolete", [STUCK_REQUESTED] = "requested"};
    const struct stuck *s = &n->stuck;
    write_text(out, "stuck");
    if (s->at == 0) { /* the index of the entry that cannot be applied */
        write_nil(out);
        return;
    }
    struct open_map map = map_begin(out);
    write_u64_field(out, "index", s->at);
    write_text_field(out, "machine", s->machine);
    write_text_field(out, "reason", reasons[s->reason]);
    write_u64_field(out, "times", s->reason == STUCK_CRASHED ? s->crashes : 0);
    write_text_field(out, "message", s->text);
    map_end(map);
}

/* Writes the last detected divergence, or nil. */
static void put_divergence(const struct node *n, struct buffer *out)
{
    const struct hash_check_result *check = &n->hash_check.result;
    write_text(out, "diverged");
    if (check->diverged_index == 0) {
        write_nil(out);
        return;
    }
    struct open_map map = map_begin(out);
    write_u64_field(out, "index", check->diverged_index);
    write_text_field(out, "machine", check->machine);
    write_text(out, "nodes");
    write_array(out, check->diverged_count);
    for (uint32_t i = 0; i < check->diverged_count; i++) {
        write_text(out, members_name(n, check->diverged[i]));
    }
    write_text_field(out, "message", n->hash_check.text);
    map_end(map);
}

static void put_disk(struct node *n, struct buffer *out)
{
    struct store_status disk;
    store_status(n->store, &disk);
    write_text(out, "disk");
    struct open_map map = map_begin(out);
    write_u64_field(out, "batches", disk.batches);
    write_u64_field(out, "writes", disk.writes);
    write_u64_field(out, "bytes", disk.bytes);
    write_u64_field(out, "queued", disk.queued_writes);
    bool is_space_known = disk.capacity_bytes > 0 && disk.free_bytes != UINT64_MAX;
    if (is_space_known) {
        write_u64_field(out, "capacity_bytes", disk.capacity_bytes);
        write_u64_field(out, "free_bytes", disk.free_bytes);
    }
    write_bool_field(out, "full", disk.full);
    write_bool_field(out, "failed", disk.failed);
    write_u64_field(out, "scrubs", n->repair.scrub.completed);
    write_u64_field(out, "repairs", n->repair.completed);
    write_bool_field(out, "damaged", n->repair.stage != REPAIR_NONE || store_is_damaged(n->store));
    map_end(map);
}

/* Writes the snapshot status. age_ms is the age of the snapshot's last entry. */
static void put_snapshot(struct node *n, struct buffer *out)
{
    const struct store_snapshot *s = store_snapshot(n->store);
    struct snapshot_meta meta;
    uint64_t age_ms = 0;
    if (s->last.index > 0 && snapshot_meta_decode(s->meta, &meta) == ERR_OK) {
        int64_t now_ms = clock_wall_ms(n->ports.clock);
        age_ms = now_ms > meta.wall_ms ? (uint64_t)(now_ms - meta.wall_ms) : 0;
    }
    write_text(out, "snapshot");
    struct store_status disk;
    store_status(n->store, &disk);
    struct open_map map = map_begin(out);
    write_u64_field(out, "index", s->last.index);
    write_u64_field(out, "term", s->last.term);
    write_u64_field(out, "bytes", s->bytes);
    write_u64_field(out, "age_ms", age_ms);
    write_bool_field(out, "saving", n->snapshot_take.saving);
    write_bool_field(out, "installing", node_is_installing_snapshot(n));
    write_u64_field(out, "first_index", n->compacted_index + 1);
    /* On-disk size of the log entries that follow the snapshot. */
    write_u64_field(out, "log_bytes", disk.log_bytes);
    map_end(map);
}

/* Writes whether the deployed apps have yet to start, and then the list of script_host_apps(). */
static void put_apps(struct node *n, struct buffer *out)
{
    write_bool_field(out, "is_starting_apps",
                     n->scripts != NULL && !script_host_has_started_apps(n->scripts));
    struct slice apps = {0};
    if (n->scripts != NULL) {
        apps = script_host_apps(n->scripts);
    }
    write_text(out, "apps");
    if (apps.size > 0) {
        write_raw(out, slice_bytes(apps));
    } else {
        write_array(out, 0);
    }
    slice_close(&apps);
}

static uint32_t quorum_size(const struct membership *members)
{
    uint32_t voters = 0;
    for (uint32_t i = 0; i < members->count; i++) {
        voters += members->at[i].voter;
    }
    return voters / 2 + 1;
}

void node_status(struct node *n, struct buffer *out)
{
    uint64_t now = node_now(n);
    raft_status(n->raft, &n->status);
    const struct raft_status *s = &n->status;
    uint64_t lease_us = s->lease_until_us > now ? s->lease_until_us - now : 0;

    struct open_map map = map_begin(out);
    write_text_field(out, "id", n->name);
    const char *registered = members_address(n, n->id); /* Empty until this node is a member. */
    write_text_field(out, "addr", registered[0] != 0 ? registered : n->peer_address);
    write_text_field(out, "client", n->client_address);
    write_text_field(out, "cluster", n->cluster);
    write_text_field(out, "version", MK_VERSION);
    write_u64_field(out, "wall_ms", (uint64_t)node_wall_ms(n));
    write_u64_field(out, "uptime_ms", (now - n->started_us) / 1000);
    write_text_field(out, "role", raft_role_name(s->role));
    write_u64_field(out, "term", s->durable_term);
    write_text_field(out, "leader", members_name(n, s->leader));
    write_text_field(out, "leader_addr", peers_client_address(n, s->leader));
    write_u64_field(out, "commit_index", s->commit_index);
    write_u64_field(out, "last_applied", n->apply.last_applied);
    write_u64_field(out, "last_index", s->last.index);
    write_u64_field(out, "durable_index", s->durable_index);
    write_bool_field(out, "is_stopping", n->shutdown.stage != SHUTDOWN_NONE);
    write_u64_field(out, "quorum", quorum_size(members_current(n)));
    write_u64_field(out, "lease_remaining_ms", lease_us / 1000);
    write_u64_field(out, "leader_silence_max_us", leader_contact_longest_us(n));
    write_u64_field(out, "grace_ms", transfer_grace_us(n) / 1000);
    write_u64_field(out, "pending", node_pending(n));
    write_text(out, "members");
    member_list_write(n, out);
    put_peers(n, out, s);
    put_state(n, out);
    write_u64_field(out, "cluster_version", n->cluster_version.current);
    put_text_or_nil(out, "wait_reason", node_wait_reason(n));
    put_stalls(n, out);
    put_health(n, out);
    put_stuck(n, out);
    write_text(out, "quarantine");
    quarantine_write_status(n, out);
    put_divergence(n, out);
    put_disk(n, out);
    put_snapshot(n, out);
    write_text(out, "subscriptions");
    backlogs_write_status(n, out);
    put_apps(n, out);
    write_bool_field(out, "deployed_apps",
                     n->scripts != NULL && script_host_runs_deployed_apps(n->scripts));
    map_end(map);
}
