/* Checks the links to the peers, and the quorum that they reveal. With every sample, a node sends a
 * report to each peer:
 *
 *   notify  health [heard, disk_failing, commit_index, wall_ms]
 *
 * Any frame proves that the inbound direction works. The peer's heard flag proves the same for the
 * outbound direction. Raft alone cannot test the links between followers, which carry no messages
 * until an election needs them. */
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

static void send_report(struct node *n, const struct peer_link *link)
{
    struct buffer params = {0};
    write_array(&params, 4);
    write_bool(&params, link->health.heard);
    write_bool(&params, health_is_disk_failing(n));
    write_u64(&params, n->commit_index);
    write_i64(&params, node_wall_ms(n));
    peer_rpc_notify(n, link->id, "health", buffer_bytes(&params));
    buffer_close(&params);
}

void health_sample_links(struct node *n)
{
    for (uint32_t i = 0; i < n->peers.links_count; i++) {
        struct peer_link *link = n->peers.links[i];
        if (link->up) {
            send_report(n, link);
        }
        struct peer_health *peer = &link->health;
        if (!peer->heard) {
            peer->inbound_silence_us += silence_sample_us(n);
        }
        if (peer->is_unheard) {
            peer->outbound_silence_us += silence_sample_us(n);
        }
        peer->heard = false;
        peer->is_unheard = false;
    }
}

void health_link_up(struct node *n, raft_id peer)
{
    send_report(n, peers_find(n, peer));
}

void health_on_frame(struct node *n, raft_id from)
{
    struct peer_link *link = peers_find(n, from);
    if (link != NULL) {
        link->health.heard = link->health.was_heard = true;
        link->health.inbound_silence_us = 0;
    }
}

void health_on_report(struct node *n, raft_id from, struct bytes params)
{
    struct peer_link *link = peers_find(n, from);
    if (link == NULL) {
        return;
    }
    struct peer_health peer = link->health; /* A malformed report must change nothing. */
    struct reader r = reader_of(params);
    read_array_of(&r, 4);
    peer.has_report = true;
    peer.is_unheard = !read_bool(&r);
    if (!peer.is_unheard) {
        peer.outbound_silence_us = 0;
    }
    peer.disk_failing = read_bool(&r);
    peer.commit_index = read_u64(&r);
    int64_t wall_ms = read_i64(&r);
    if (reader_end(&r) != ERR_OK || wall_ms < 0 || wall_ms > ENTRY_TIME_MS_MAX) {
        node_log_dropped_frame(n, from, "malformed health report", ERR_INVALID);
        return;
    }
    peer.clock_offset_ms = (double)(wall_ms - node_wall_ms(n));
    peer.clock_origin_ms = wall_ms - (int64_t)(node_now(n) / 1000);
    int64_t step_ms = peer.clock_origin_ms - link->health.clock_origin_ms;
    link->health = peer;
    if (llabs(step_ms) > HEALTH_CLOCK_SKEW_MS_MAX) { /* Mere drift can wait for the next sample. */
        health_compare_clocks(n);
    }
}

/* ---- releases ------------------------------------------------------------------------------- */

/* Two releases can have the same handshake and cluster version, so only their status tells them
 * apart. An older peer stays connected: it applies the log correctly, and the quorum may need it. */
#define PREVIOUS_SERIES "0.11"

enum { RELEASE_TIMEOUT_US = 60000000 };

struct release_request {
    struct node *n;
    raft_id peer;
};

static void on_peer_status(void *ctx, const struct node_reply *reply)
{
    struct release_request *request = ctx;
    struct peer_link *link = reply->err == ERR_OK ? peers_find(request->n, request->peer) : NULL;
    free(request);
    if (link == NULL) {
        return;
    }
    char release[sizeof link->health.outdated_release] = "";
    struct reader r = reader_of(view_get(reply->result, "version"));
    read_text(&r, release, sizeof release);
    if (r.err == ERR_OK && strverscmp(release, PREVIOUS_SERIES) < 0) {
        memcpy(link->health.outdated_release, release, sizeof release);
    }
}

void health_request_release(struct node *n, raft_id peer)
{
    struct release_request *request = NEW(struct release_request);
    *request = (struct release_request){.n = n, .peer = peer};
    struct buffer params = {0};
    write_array(&params, 0);
    peer_rpc_request(n, peer, "status", buffer_bytes(&params), RELEASE_TIMEOUT_US, on_peer_status,
                     request);
    buffer_close(&params);
}

static void check_release(struct node *n, const struct peer_link *link, struct problems *out)
{
    if (link->up && link->health.outdated_release[0] != '\0') {
        const char *name = members_name(n, link->id);
        problems_add(out, PROBLEM_PEER_OUTDATED, name,
                     "%s runs release %s, but release " MK_VERSION " requires " PREVIOUS_SERIES
                     " or later on all members",
                     name, link->health.outdated_release);
    }
}

/* ---- links ---------------------------------------------------------------------------------- */

/* Reports a link that has failed, or that the transport knows to be down. The latter is only a
 * warning until the link has also been silent for too long. */
static void check_link(struct node *n, const struct peer_link *link, struct problems *out)
{
    if (!silence_is_unreachable(n, link)) {
        return;
    }
    struct transport_error error;
    bool is_down = transport_find_error(n->ports.transport, link->id, &error);
    const char *name = members_name(n, link->id);
    if (is_down && error.err == ERR_VERSION) {
        problems_add(out, PROBLEM_PEER_OUTDATED, name, "%s runs an incompatible release: %s", name,
                     error.reason);
        return;
    }
    bool is_inbound_silent = link->health.inbound_silence_us >= silence_timeout_us(n);
    const char *symptom = is_inbound_silent ? "no messages arrive from it"
                                            : "it does not receive this node's messages";
    struct problem *problem =
        problems_add(out, PROBLEM_PEER_UNREACHABLE, name, "%s is unreachable: %s", name,
                     is_down ? error.reason : symptom);
    if (!silence_has_failed(n, link)) {
        problem->severity = SEVERITY_WARNING;
    } else if (link->id == raft_leader(n->raft)) {
        problem->severity = SEVERITY_CRITICAL;
    }
}

/* Link failures are expected on a node that is out of service. Reporting those failures would
 * suggest replacing healthy members or recovering a cluster that still has a quorum. */
static bool is_in_service(const struct node *n)
{
    return n->cluster_id != 0 && node_quarantine(n) == NULL;
}

void health_check_links(struct node *n, struct problems *out)
{
    if (!is_in_service(n)) {
        return;
    }
    const struct membership *members = members_current(n);
    for (uint32_t i = 0; i < members->count; i++) {
        const struct peer_link *link = peers_find(n, members->at[i].id);
        if (link == NULL) {
            continue;
        }
        check_link(n, link, out);
        check_release(n, link, out);
        const char *clone = transport_find_duplicate(n->ports.transport, link->id);
        if (clone != NULL) {
            problems_add(out, PROBLEM_PEER_CLONED, members->at[i].name, "rejected a clone: %s",
                         clone);
        }
    }
}

void health_check_foreign_peers(struct node *n, struct problems *out)
{
    const struct transport_port *t = n->ports.transport;
    struct buffer hosts = {0};
    if (t->list_foreign_hosts != NULL && is_in_service(n)) {
        t->list_foreign_hosts(t->ctx, &hosts);
    }
    if (hosts.size > 0) {
        problems_add(out, PROBLEM_FOREIGN_PEER, "",
                     "unknown nodes keep connecting from %s; they probably belong to another "
                     "cluster that has a member at this node's address",
                     buffer_text(&hosts));
    }
    buffer_close(&hosts);
}

/* ---- quorum --------------------------------------------------------------------------------- */

/* The counts include this node. */
struct voters {
    unsigned total, reachable;
    unsigned unwritable; /* Reachable, but with a full or failing disk. */
};

static struct voters count_voters(struct node *n, const struct membership *members)
{
    struct voters v = {0};
    for (uint32_t i = 0; i < members->count; i++) {
        if (!members->at[i].voter) {
            continue;
        }
        const struct peer_link *link = peers_find(n, members->at[i].id);
        v.total++;
        if (members->at[i].id == n->id) {
            v.reachable++;
            if (refusal_is_disk_full(n) || health_is_disk_failing(n)) {
                v.unwritable++;
            }
        } else if (link != NULL && !silence_has_failed(n, link)) {
            v.reachable++;
            if (node_now(n) < link->full_until_us || link->health.disk_failing) {
                v.unwritable++;
            }
        }
    }
    return v;
}

bool health_has_leader(struct node *n)
{
    if (node_is_leader(n)) {
        struct voters v = count_voters(n, members_current(n));
        return v.reachable > v.total / 2;
    }
    const struct peer_link *link = peers_find(n, raft_leader(n->raft));
    return raft_leader(n->raft) != 0 && link != NULL && !silence_has_failed(n, link);
}

static int compare_durations(const void *left, const void *right)
{
    const uint64_t *a = left, *b = right;
    return (*a > *b) - (*a < *b);
}

uint64_t health_majority_silence_us(struct node *n)
{
    uint64_t silences_us[RAFT_MEMBERS_MAX] = {0};
    size_t voters = 0;
    const struct membership *members = members_current(n);
    for (uint32_t i = 0; i < members->count; i++) {
        if (members->at[i].voter) {
            const struct peer_link *link = peers_find(n, members->at[i].id); /* NULL: this node */
            silences_us[voters++] = link != NULL ? silence_duration_us(link) : 0;
        }
    }
    /* The voters / 2 + 1 shortest silences form a majority, and the longest of them decides. */
    qsort(silences_us, voters, sizeof silences_us[0], compare_durations);
    return silences_us[voters / 2];
}

void health_check_quorum(struct node *n, struct problems *out)
{
    if (!is_in_service(n)) {
        return;
    }
    /* The log of a new or lagging node may list voters that have been replaced since. */
    struct voters v = count_voters(n, roster_newest_members(n));
    bool lacks_majority = v.total > 0 && v.reachable <= v.total / 2;
    if (lacks_majority && !health_has_leader(n)) {
        problems_add(out, PROBLEM_NO_QUORUM, "",
                     "no leader is available: only %u of %u voters can be reached", v.reachable,
                     v.total);
    } else if (raft_leader(n->raft) == 0) {
        problems_add(out, PROBLEM_NO_LEADER, "", "no leader is known");
    }
    /* The leader may be able to reach voters that a follower cannot. */
    unsigned available = node_is_leader(n) ? v.reachable : v.total;
    if (v.unwritable > 0 && available - v.unwritable <= v.total / 2) {
        problems_add(out, PROBLEM_WRITES_BLOCKED, "",
                     "writes are blocked: the disks of %u of %u voters are full or failing",
                     v.unwritable, v.total);
    }
}
