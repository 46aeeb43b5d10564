#include "node/membership/bootstrap.h"

#include <stdio.h>
#include <string.h>

#include <xxhash.h>

#include "base/assert.h"
#include "node/node_internal.h"
#include "store/identity.h"
#include "wire/writer.h"

/* Returns the name that follows `previous` in sort order, or NULL. */
static const char *find_next_name(const struct membership *members, const char *previous)
{
    const char *next = NULL;
    for (uint32_t i = 0; i < members->count; i++) {
        const char *name = members->at[i].name;
        if (strcmp(name, previous) > 0 && (next == NULL || strcmp(name, next) < 0)) {
            next = name;
        }
    }
    return next;
}

/* Hashes the cluster and member names, independently of member order. The result is never 0. */
static uint64_t hash_initial_members(const char *cluster, const struct membership *initial)
{
    struct buffer text = {0};
    buffer_add(&text, cluster, strlen(cluster) + 1); /* The terminators separate the names. */
    const char *name = "";
    for (uint32_t i = 0; i < initial->count; i++) {
        name = find_next_name(initial, name);
        ASSERT(name != NULL); /* names are distinct and not empty */
        buffer_add(&text, name, strlen(name) + 1);
    }
    uint64_t hash = XXH3_64bits(text.data, text.size);
    buffer_close(&text);
    return hash != 0 ? hash : 1;
}

static bool all_ids_known(const struct membership *initial)
{
    for (uint32_t i = 0; i < initial->count; i++) {
        if (initial->at[i].id == 0) {
            return false;
        }
    }
    return initial->count > 0;
}

static bool has_deadline_passed(const struct node *n)
{
    return n->options.bootstrap_until_ms != 0 && node_wall_ms(n) >= n->options.bootstrap_until_ms;
}

static uint64_t generate_cluster_id(const struct node *n)
{
    return entropy_u64(n->ports.entropy) | 1; /* 0 means that a node has no cluster. */
}

uint64_t bootstrap_try_immediate(const struct node *n, const struct membership *initial,
                                 struct buffer *out)
{
    struct membership members = *initial;
    bool is_only_member = members.count == 1 && strcmp(members.at[0].name, n->name) == 0;
    if (is_only_member && members.at[0].id == 0 && !has_deadline_passed(n)) {
        members.at[0].id = n->id;
        membership_set_key(&members.at[0], n->options.key);
        membership_encode(&members, out);
        return generate_cluster_id(n);
    }
    if (!all_ids_known(initial)) {
        return 0;
    }
    membership_encode(initial, out);
    /* Each member gets here on its own, and all of them must arrive at the same cluster ID. */
    return hash_initial_members(n->cluster, initial);
}

/* The initial member whose name sorts first coordinates the bootstrap. */
static bool is_first_member(const struct membership *initial, const char *name)
{
    for (uint32_t i = 0; i < initial->count; i++) {
        if (strcmp(initial->at[i].name, name) < 0) {
            return false;
        }
    }
    return membership_find_name(initial, name) != NULL;
}

void bootstrap_init(struct node *n, const struct membership *initial)
{
    struct bootstrap *b = &n->bootstrap;
    b->initial = *initial;
    if (initial->count == 0) {
        return; /* Wait to be added to a cluster. */
    }
    b->bootstrap_hash = hash_initial_members(n->cluster, initial);
    if (n->cluster_id != 0) {
        return; /* Keep the hash for members that missed the bootstrap. */
    }
    for (uint32_t i = 0; i < initial->count; i++) {
        struct membership_member *m = &b->initial.at[i];
        bool is_self = strcmp(m->name, n->name) == 0;
        m->id = is_self ? n->id : 0;
        membership_set_key(m, is_self ? n->options.key : NULL);
    }
    b->is_coordinator = is_first_member(initial, n->name);
}

/* ---- Joining --------------------------------------------------------------------------------- */

/* Persists the identity, and restarts the Raft core with the initial members, which the caller has
 * validated. */
static enum err join_cluster(struct node *n, const struct store_identity *joined,
                             struct errmsg *errmsg)
{
    struct membership initial;
    enum err e = membership_decode(buffer_bytes(&joined->bootstrap), &initial);
    ASSERT(e == ERR_OK);
    e = store_join(n->store, joined, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    n->cluster_id = joined->cluster_id;
    roster_load(n);
    members_replace(n, 0, &initial);
    raft_free(n->raft);
    node_start_raft(n, &(struct store_recovered){.fresh = true}, 0);
    hook_events_join(n);
    peers_sync_members(n);
    node_request_round(n);
    return ERR_OK;
}

/* Creates the cluster once all initial members have been contacted. */
static void create_cluster(struct node *n)
{
    struct errmsg errmsg = {""};
    struct store_identity joined = {.cluster_id = generate_cluster_id(n)};
    membership_encode(&n->bootstrap.initial, &joined.bootstrap);
    if (join_cluster(n, &joined, &errmsg) == ERR_OK) {
        log_info(n->ports.log, "cluster bootstrapped", log_text("cluster", n->cluster),
                 log_u64("members", n->bootstrap.initial.count));
    } else {
        log_error(n->ports.log, "cannot bootstrap cluster", log_text("reason", errmsg.text));
    }
    identity_close(&joined);
}

/* On the coordinator, records the ID and key of an initial member, and creates the cluster if that
 * was the last one missing. */
static void record_initial_member(struct node *n, const struct node_peer *peer)
{
    struct bootstrap *b = &n->bootstrap;
    if (!b->is_coordinator || peer->bootstrap_hash != b->bootstrap_hash) {
        return; /* The link layer has already logged the mismatch. */
    }
    const struct membership_member *same_id = membership_find(&b->initial, peer->id);
    if (same_id != NULL && strcmp(same_id->name, peer->name) != 0) {
        return; /* The peer claims another member's ID. */
    }
    for (uint32_t i = 0; i < b->initial.count; i++) {
        if (strcmp(b->initial.at[i].name, peer->name) == 0) {
            b->initial.at[i].id = peer->id;
            membership_set_key(&b->initial.at[i], peer->key);
        }
    }
    if (all_ids_known(&b->initial) && !has_deadline_passed(n)) {
        create_cluster(n);
    }
}

static void write_join_data(const struct node *n, struct buffer *out)
{
    struct buffer roster = {0};
    roster_write(n, &roster);
    const struct join_data data = {
        .cluster_id = n->cluster_id,
        .initial_members = buffer_bytes(&store_identity(n->store)->bootstrap),
        .roster = buffer_bytes(&roster),
    };
    join_data_encode(&data, out);
    buffer_close(&roster);
}

enum err node_decode_join_data(struct bytes encoded, struct store_identity *out)
{
    struct join_data data;
    enum err e = join_data_decode(encoded, &data);
    if (e == ERR_OK) {
        out->cluster_id = data.cluster_id;
        buffer_add_bytes(&out->bootstrap, data.initial_members);
        buffer_add_bytes(&out->roster, data.roster);
    }
    return e;
}

void bootstrap_write_reply(const struct node *n, raft_id joiner, struct buffer *out)
{
    write_map(out, 3);
    write_text_field(out, "cluster", n->cluster);
    write_text_field(out, "name", members_name(n, joiner));
    write_text(out, "bootstrap");
    write_join_data(n, out);
}

bool node_on_new_peer(struct node *n, const struct node_peer *peer, struct buffer *out)
{
    if (n->cluster_id == 0) {
        record_initial_member(n, peer);
        return false;
    }
    const struct membership_member *member = membership_find(members_current(n), peer->id);
    if (member == NULL) {
        reconcile_on_new_peer(n, peer);
        return false;
    }
    if (!membership_has_key(member, peer->key)) {
        return false;
    }
    write_join_data(n, out);
    return true;
}

enum err node_join(struct node *n, struct bytes bootstrap, struct errmsg *errmsg)
{
    struct store_identity joined = {0};
    enum err e = node_decode_join_data(bootstrap, &joined);
    if (e != ERR_OK) {
        err_format(errmsg, e, "malformed bootstrap data from the cluster");
    } else if (n->cluster_id == 0) {
        e = join_cluster(n, &joined, errmsg);
        if (e == ERR_OK) {
            log_info(n->ports.log, "joined cluster", log_text("cluster", n->cluster));
        }
    } else if (n->cluster_id != joined.cluster_id) {
        e = err_format(errmsg, ERR_WRONG_CLUSTER, "%s has already joined another cluster", n->name);
    }
    identity_close(&joined);
    return e;
}

/* ---- Diagnostics ----------------------------------------------------------------------------- */

void bootstrap_on_peer_attempt(struct node *n, const struct node_peer *peer)
{
    if (peer->cluster_id != 0 && n->bootstrap.claimed_by[0] == 0) {
        snprintf(n->bootstrap.claimed_by, sizeof n->bootstrap.claimed_by, "%s", peer->name);
    }
}

static void list_missing(const struct bootstrap *b, struct buffer *out)
{
    for (uint32_t i = 0; i < b->initial.count; i++) {
        if (b->initial.at[i].id == 0) {
            buffer_add_format(out, "%s%s (%s)", out->size > 0 ? ", " : "", b->initial.at[i].name,
                              b->initial.at[i].address);
        }
    }
}

const char *node_wait_reason(struct node *n)
{
    const struct bootstrap *b = &n->bootstrap;
    if (n->cluster_id != 0) {
        return NULL;
    }
    struct buffer missing = {0};
    if (b->is_coordinator) {
        list_missing(b, &missing);
    }
    buffer_clear(&n->scratch);
    if (b->claimed_by[0] != 0) {
        buffer_add_format(
            &n->scratch,
            "the data directory is new, but the cluster of %s has a different one registered for "
            "%s; if the old one is lost, run on any member: moonkeeper members replace %s",
            b->claimed_by, n->name, n->name);
    } else if (has_deadline_passed(n)) {
        buffer_add_format(
            &n->scratch,
            "the data directory is new, and bootstrap_until has passed or is not set; restart the "
            "node with a join token, or restart all initial members with a later time");
    } else if (b->is_coordinator && b->initial.count == 1) {
        buffer_add_format(&n->scratch,
                          "the data directory was created without a cluster; to bootstrap a "
                          "single-node cluster, stop the node and move the directory aside");
    } else if (b->is_coordinator) {
        buffer_add_format(&n->scratch,
                          "the data directory is new; bootstrap requires all initial members to be "
                          "running with new directories; waiting for %s",
                          buffer_text(&missing));
    } else if (b->initial.count > 0) {
        buffer_add_format(
            &n->scratch,
            "this data directory is new; waiting for the other initial members to bootstrap the "
            "cluster. To join an existing cluster, run moonkeeper members add %s %s. If this "
            "directory replaces a lost one, run moonkeeper members replace %s",
            n->name, n->peer_address, n->name);
    } else {
        buffer_add_format(&n->scratch,
                          "the data directory is new; to add this node to a cluster, run on any "
                          "member: moonkeeper members add %s %s",
                          n->name, n->peer_address);
    }
    buffer_close(&missing);
    return buffer_text(&n->scratch);
}
