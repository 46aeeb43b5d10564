#include "node/founding.h"

#include <stdio.h>
#include <string.h>

#include <xxhash.h>

#include "base/assert.h"
#include "node/node_internal.h"
#include "store/identity.h"
#include "wire/writer.h"

/* Independent of the order in which a configuration lists them. */
static uint64_t hash_founders(const char *cluster, const struct membership *first)
{
    struct buffer text = {0};
    buffer_add(&text, cluster, strlen(cluster) + 1);
    const char *before = "";
    for (uint32_t i = 0; i < first->count; i++) {
        const char *next = NULL;
        for (uint32_t j = 0; j < first->count; j++) {
            const char *name = first->at[j].name;
            if (strcmp(name, before) > 0 && (next == NULL || strcmp(name, next) < 0)) {
                next = name;
            }
        }
        ASSERT(next != NULL); /* names are distinct and not empty */
        buffer_add(&text, next, strlen(next) + 1);
        before = next;
    }
    uint64_t hash = XXH3_64bits(text.data, text.size);
    buffer_close(&text);
    return hash != 0 ? hash : 1;
}

static bool all_met(const struct membership *first)
{
    for (uint32_t i = 0; i < first->count; i++) {
        if (first->at[i].id == 0) {
            return false;
        }
    }
    return first->count > 0;
}

uint64_t founding_at_once(const struct node *n, const struct membership *first, struct buffer *out)
{
    struct membership members = *first;
    if (members.count == 1 && strcmp(members.at[0].name, n->name) == 0 && members.at[0].id == 0) {
        members.at[0].id = n->id;
        membership_set_key(&members.at[0], n->options.key);
        membership_encode(&members, out);
        return entropy_u64(n->ports.entropy) | 1;
    }
    if (!all_met(first)) {
        return 0;
    }
    membership_encode(first, out);
    return hash_founders(n->cluster, first);
}

void founding_init(struct node *n, const struct membership *first)
{
    struct founding *f = &n->founding;
    f->first = *first;
    if (first->count == 0) {
        return; /* it waits to be invited */
    }
    f->founders = hash_founders(n->cluster, first);
    if (n->cluster_id != 0) {
        return; /* one of them may have been away when the cluster was founded */
    }
    for (uint32_t i = 0; i < first->count; i++) {
        struct membership_member *m = &f->first.at[i];
        bool is_self = strcmp(m->name, n->name) == 0;
        f->founds = f->founds || is_self;
        m->id = is_self ? n->id : 0;
        membership_set_key(m, is_self ? n->options.key : NULL);
    }
    for (uint32_t i = 0; i < first->count; i++) {
        f->founds = f->founds && strcmp(n->name, first->at[i].name) <= 0;
    }
}

bool founding_wants(const struct node *n, uint32_t i)
{
    return n->cluster_id == 0 && n->founding.founds && n->founding.first.at[i].id == 0;
}

/* ---- becoming part -------------------------------------------------------------------------- */

static enum err join(struct node *n, const struct store_identity *joined, struct why *why)
{
    struct membership first;
    enum err e = membership_decode(buffer_bytes(&joined->founding), &first);
    ASSERT(e == ERR_OK);
    e = store_join(n->store, joined, why);
    if (e != ERR_OK) {
        return e;
    }
    n->cluster_id = joined->cluster_id;
    roster_load(n);
    members_replace(n, 0, &first);
    node_begin(n);
    sender_follow_members(n);
    node_want_round(n);
    return ERR_OK;
}

/* All first members are there, each with a new directory. */
static void found(struct node *n)
{
    struct why why = {""};
    struct store_identity joined = {.cluster_id = entropy_u64(n->ports.entropy) | 1};
    membership_encode(&n->founding.first, &joined.founding);
    if (join(n, &joined, &why) == ERR_OK) {
        log_info(n->ports.log, "cluster founded", log_text("cluster", n->cluster),
                 log_u64("members", n->founding.first.count));
    } else {
        log_error(n->ports.log, "the cluster cannot be founded", log_text("reason", why.text));
    }
    identity_close(&joined);
}

/* One of those that this node is to found a cluster with. */
static void meet(struct node *n, const struct node_peer *peer)
{
    struct founding *f = &n->founding;
    if (!f->founds || peer->founders != f->founders) {
        return; /* the link has said why */
    }
    const struct membership_member *same_id = membership_find(&f->first, peer->id);
    if (same_id != NULL && strcmp(same_id->name, peer->name) != 0) {
        return; /* no honest peer shows the id of another */
    }
    for (uint32_t i = 0; i < f->first.count; i++) {
        if (strcmp(f->first.at[i].name, peer->name) == 0) {
            f->first.at[i].id = peer->id;
            membership_set_key(&f->first.at[i], peer->key);
        }
    }
    if (all_met(&f->first)) {
        found(n);
    }
}

static void write_join_data(const struct node *n, struct buffer *out)
{
    struct buffer roster = {0};
    roster_write(n, &roster);
    const struct join_data data = {
        .cluster_id = n->cluster_id,
        .initial_members = buffer_bytes(&store_identity(n->store)->founding),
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
        buffer_add_bytes(&out->founding, data.initial_members);
        buffer_add_bytes(&out->roster, data.roster);
    }
    return e;
}

void founding_answer(const struct node *n, raft_id newcomer, struct buffer *out)
{
    write_map(out, 3);
    write_text_field(out, "cluster", n->cluster);
    write_text_field(out, "name", members_name(n, newcomer));
    write_text(out, "founding");
    write_join_data(n, out);
}

bool node_met(struct node *n, const struct node_peer *peer, struct buffer *out)
{
    if (n->cluster_id == 0) {
        meet(n, peer);
        return false;
    }
    const struct membership_member *member = membership_find(members_now(n), peer->id);
    if (member == NULL) {
        own_changes_met(n, peer);
        return false;
    }
    if (!membership_has_key(member, peer->key)) {
        return false;
    }
    write_join_data(n, out);
    return true;
}

enum err node_join(struct node *n, struct bytes founding, struct why *why)
{
    struct store_identity joined = {0};
    enum err e = node_decode_join_data(founding, &joined);
    if (e != ERR_OK) {
        err_why(why, e, "what the cluster says of its founding is malformed");
    } else if (n->cluster_id == 0) {
        e = join(n, &joined, why);
        if (e == ERR_OK) {
            log_info(n->ports.log, "this node is part of the cluster now",
                     log_text("cluster", n->cluster));
        }
    } else if (n->cluster_id != joined.cluster_id) {
        e = err_why(why, ERR_WRONG_CLUSTER, "%s has become part of another cluster", n->name);
    }
    identity_close(&joined);
    return e;
}

/* ---- for people ----------------------------------------------------------------------------- */

void founding_asked(struct node *n, const struct node_peer *peer)
{
    if (peer->cluster_id != 0 && n->founding.claimed_by[0] == 0) {
        snprintf(n->founding.claimed_by, sizeof n->founding.claimed_by, "%s", peer->name);
    }
}

static void list_missing(const struct founding *f, struct buffer *out)
{
    for (uint32_t i = 0; i < f->first.count; i++) {
        if (f->first.at[i].id == 0) {
            buffer_add_format(out, "%s%s (%s)", out->size > 0 ? ", " : "", f->first.at[i].name,
                              f->first.at[i].address);
        }
    }
}

const char *founding_reason(struct node *n)
{
    const struct founding *f = &n->founding;
    if (n->cluster_id != 0) {
        return NULL;
    }
    struct buffer missing = {0};
    if (f->founds) {
        list_missing(f, &missing);
    }
    buffer_clear(&n->scratch);
    if (f->claimed_by[0] != 0) {
        buffer_add_format(&n->scratch,
                          "this data directory is new, but %s and its cluster know %s by another "
                          "one; if that is lost: moonkeeper members replace %s, on any member",
                          f->claimed_by, n->name, n->name);
    } else if (f->founds) {
        buffer_add_format(
            &n->scratch,
            "this data directory is new; to found the cluster, all first members must "
            "be there, each with a new directory: it waits for %s",
            buffer_text(&missing));
    } else if (f->first.count > 0) {
        buffer_add_format(&n->scratch,
                          "this data directory is new; it waits for the other first members to "
                          "found the cluster, or to be added: moonkeeper members add %s %s. "
                          "If it replaces a lost directory, run moonkeeper members replace %s",
                          n->name, n->peer_address, n->name);
    } else {
        buffer_add_format(
            &n->scratch,
            "this data directory is new; it waits to be added to a cluster, on one of "
            "its members: moonkeeper members add %s %s",
            n->name, n->peer_address);
    }
    buffer_close(&missing);
    return buffer_text(&n->scratch);
}
