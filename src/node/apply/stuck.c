#include "node/apply/stuck.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/text.h"
#include "node/node_internal.h"
#include "wire/reader.h"

enum {
    CRASHES_MAX = 2, /* A single crash may be unrelated to the entry. */
    POLL_US = 1000000,
    REPORT_TTL_US = 3 * POLL_US, /* Lifetime of a peer's report. */
    TRANSFER_PAUSE_US = 10000000,
    RETRY_US = 5000000, /* Retry interval for STUCK_FAILED. */
};

void stuck_init(struct node *n)
{
    const struct guardian_crashes *crashes = &n->ports.page->crashes;
    if (crashes->times >= CRASHES_MAX) {
        n->stuck.suspect = crashes->entry;
        n->stuck.crashes = crashes->times;
    }
    if (crashes->wakes > 0) {
        log_error(n->ports.log, "node crashed in a state machine's wake function; wake functions "
                                "are disabled until moonkeeper is restarted");
    }
}

/* ---- Entering and leaving the stuck state ---------------------------------------------------- */

/* Formats a command as " (kv set)". Other entries yield "". */
static void format_command(const struct entry *e, char *out, size_t capacity)
{
    out[0] = 0;
    if (e->kind != ENTRY_COMMAND) {
        return;
    }
    struct entry_origin origin;
    struct reader r = reader_of(entry_command(e->payload, &origin));
    read_array(&r);
    struct bytes command = read_str_or_bin(&r, 64);
    snprintf(out, capacity, " (%.*s %.*s)", (int)e->machine.size, (const char *)e->machine.data,
             (int)command.size, (const char *)command.data);
}

static void format_reason(struct stuck *s, const struct entry *e)
{
    char command[160];
    format_command(e, command, sizeof command);
    switch (s->reason) {
    case STUCK_CRASHED:
        snprintf(s->text, sizeof s->text,
                 "this node crashed or hung %" PRIu32 " times in entry %" PRIu64
                 "%s and has stopped applying the log; it will resync from a node that has applied "
                 "the entry; if there is none, run: moonkeeper log skip %" PRIu64,
                 s->crashes, s->at, command, s->at);
        break;
    case STUCK_FAILED:
        snprintf(
            s->text, sizeof s->text,
            "entry %" PRIu64
            "%s could not be applied on this node: %s; retrying every few seconds or resyncing "
            "from another node; if no node can apply it, run: moonkeeper log skip %" PRIu64,
            s->at, command, s->errmsg, s->at);
        break;
    case STUCK_VERSION:
        snprintf(s->text, sizeof s->text,
                 "entry %" PRIu64 " requires cluster version %" PRIu32
                 ", which this binary (" MK_VERSION
                 ") does not support; upgrade moonkeeper to match the other nodes",
                 s->at, s->version);
        break;
    case STUCK_OBSOLETE:
        snprintf(s->text, sizeof s->text,
                 "entry %" PRIu64 " needs the rules of release 0.3 or earlier; this node will "
                 "resync from a node that has applied the entry",
                 s->at);
        break;
    case STUCK_REQUESTED:
        snprintf(s->text, sizeof s->text,
                 "an operator requested a resync; no entries are applied until it completes");
        break;
    case STUCK_SKIPPED:
        snprintf(s->text, sizeof s->text,
                 "this node applied an entry that was later skipped (by entry %" PRIu64
                 ") and has stopped applying the log; it will resync to a state without that entry",
                 s->at);
        break;
    }
}

void stuck_enter(struct node *n, raft_index index, const struct entry *e, enum stuck_reason reason)
{
    struct stuck *s = &n->stuck;
    if (s->at == index) {
        return;
    }
    s->at = index;
    s->reason = reason;
    snprintf(s->machine, sizeof s->machine, "%.*s", (int)e->machine.size,
             (const char *)e->machine.data);
    format_reason(s, e);
    s->poll_us = node_now(n);
    log_error(n->ports.log, s->text, log_u64("entry", index), log_text("machine", s->machine));
    proposals_on_stuck(n);
    node_request_round(n);
    n->view_stale = true;
}

void stuck_failed(struct node *n, raft_index index, const struct entry *e, const char *errmsg)
{
    n->stuck.retry_us = node_now(n) + RETRY_US;
    text_copy(n->stuck.errmsg, sizeof n->stuck.errmsg, errmsg);
    stuck_enter(n, index, e, STUCK_FAILED);
}

enum err stuck_request_resync(struct node *n, struct errmsg *errmsg)
{
    if (n->stuck.at != 0 || node_is_installing_snapshot(n)) {
        return err_format(errmsg, ERR_BUSY, "this node is already waiting for a resync");
    }
    if (members_current(n)->count < 2) {
        return err_format(errmsg, ERR_INVALID, "cannot resync: there is no other node");
    }
    const struct entry none = {.kind = ENTRY_NOOP};
    stuck_enter(n, n->apply.last_applied + 1, &none, STUCK_REQUESTED);
    divergence_on_resync_requested(n);
    return ERR_OK;
}

/* A snapshot must normally include the entry that this node cannot apply. After an operator's
 * request there is no such entry, and an idle cluster may never get one at that index. */
raft_index stuck_required_index(const struct node *n)
{
    return n->stuck.reason == STUCK_REQUESTED ? n->stuck.at - 1 : n->stuck.at;
}

const char *node_stuck_reason(const struct node *n)
{
    return n->stuck.at != 0 ? n->stuck.text : NULL;
}

void stuck_clear(struct node *n)
{
    if (n->stuck.at != 0) {
        log_info(n->ports.log, "resumed applying the log",
                 log_u64("from", n->apply.last_applied + 1));
        n->stuck.at = 0;
        n->view_stale = true;
        node_request_round(n);
    }
}

bool stuck_check_entry(struct node *n, raft_index index, const struct entry *e)
{
    enum skip_verdict skip = skip_lookup(n, index);
    if (skip == SKIP_WAIT || (n->stuck.at != 0 && n->stuck.reason == STUCK_REQUESTED)) {
        return false;
    }
    bool backing_off =
        n->stuck.at == index && n->stuck.reason == STUCK_FAILED && node_now(n) < n->stuck.retry_us;
    /* A skipped entry does not run, so neither its failures nor its crashes hold it back. */
    if (skip == SKIP_NONE && backing_off) {
        return false;
    }
    if (skip == SKIP_NONE && index == n->stuck.suspect) {
        stuck_enter(n, index, e, STUCK_CRASHED);
        return false;
    }
    uint32_t version =
        e->kind == ENTRY_VERSION ? cluster_version_decode(e) : n->cluster_version.current;
    if (version > n->cluster_version.supported) {
        n->stuck.version = version;
        stuck_enter(n, index, e, STUCK_VERSION);
        return false;
    }
    /* A new member can receive old entries that the leader has retained behind its snapshot. */
    if (cluster_version_is_obsolete(version, e)) {
        stuck_enter(n, index, e, STUCK_OBSOLETE);
        return false;
    }
    raft_index missed = e->kind == ENTRY_SKIP ? skip_find_missed(n, index, e) : 0;
    if (missed != 0) {
        n->stuck.skipped = missed;
        stuck_enter(n, index, e, STUCK_SKIPPED);
        return false;
    }
    return true;
}

/* ---- Polling peers --------------------------------------------------------------------------- */

struct status_request {
    struct node *n;
    raft_id id;
};

static void on_peer_status(void *ctx, const struct node_reply *reply)
{
    const struct status_request request = *(struct status_request *)ctx;
    free(ctx);
    struct peer_link *link = peers_find(request.n, request.id);
    if (link == NULL || reply->err != ERR_OK) {
        return;
    }
    struct reader r = reader_of(reply->result);
    uint32_t fields = read_map(&r);
    for (uint32_t i = 0; i < fields && r.err == ERR_OK; i++) {
        if (bytes_is(read_str(&r, SIZE_MAX), "last_applied")) {
            link->applied = read_u64(&r);
            link->applied_until_us = node_now(request.n) + REPORT_TTL_US;
        } else {
            read_skip(&r);
        }
    }
}

static void poll_peers(struct node *n)
{
    for (uint32_t i = 0; i < n->peers.links_count && !peer_rpc_is_full(n); i++) {
        const struct peer_link *link = n->peers.links[i];
        if (link->up) {
            struct status_request *request = NEW(struct status_request);
            *request = (struct status_request){.n = n, .id = link->id};
            peer_rpc_request(n, link->id, "status", (struct bytes){0}, POLL_US, on_peer_status,
                             request);
        }
    }
}

bool stuck_peer_applied(struct node *n, raft_id peer, raft_index *applied)
{
    const struct peer_link *link = peers_find(n, peer);
    if (link == NULL || !link->up || node_now(n) >= link->applied_until_us) {
        return false;
    }
    *applied = link->applied;
    return true;
}

/* ---- Resync ---------------------------------------------------------------------------------- */

/* Returns true if the local snapshot predates the skipped entry, so the node can roll back without
 * a peer. */
static bool can_roll_back(const struct node *n)
{
    raft_index skipped = n->stuck.skipped;
    return n->stuck.reason == STUCK_SKIPPED && skipped > store_snapshot(n->store)->last.index;
}

void stuck_round(struct node *n)
{
    bool roll_back = n->stuck.at != 0 && can_roll_back(n) && !node_is_installing_snapshot(n) &&
                     !n->failed && n->shutdown.stage == SHUTDOWN_NONE;
    if (roll_back) {
        resync_cancel(n);
        snapshot_install_state_only(n, false);
    }
}

/* Returns true if the peer's state is recent enough to resync from. */
static bool has_applied_entry(struct node *n, raft_id peer)
{
    raft_index applied;
    return stuck_peer_applied(n, peer, &applied) && applied >= stuck_required_index(n);
}

static void try_resync(struct node *n)
{
    const struct membership *members = members_current(n);
    for (uint32_t i = 0; i < members->count; i++) {
        const raft_id id = members->at[i].id;
        if (id != n->id && has_applied_entry(n, id) && !hash_check_has_diverged(n, id) &&
            !peers_has_withdrawn(n, id)) {
            resync_begin(n, id);
            return;
        }
    }
}

/* ---- Leadership transfer --------------------------------------------------------------------- */

static void transfer_leadership(struct node *n, uint64_t now_us)
{
    const raft_id to = transfer_next_voter(n, 0, has_applied_entry);
    if (to != 0) {
        n->stuck.transfer_us = now_us + TRANSFER_PAUSE_US;
        log_warn(n->ports.log, "cannot apply the log; transferring leadership",
                 log_text("to", members_name(n, to)));
        transfer_evacuate(n, to, TRANSFER_PAUSE_US, NULL, NULL);
    }
}

/* ---- Timers ---------------------------------------------------------------------------------- */

void stuck_tick(struct node *n, uint64_t now_us)
{
    struct stuck *s = &n->stuck;
    if (s->at == 0 || now_us < s->poll_us) {
        return;
    }
    s->poll_us = now_us + POLL_US;
    node_request_round(n); /* A failed entry may be due for a retry. */
    poll_peers(n);
    if (s->reason != STUCK_VERSION) { /* A resync cannot fix a version mismatch. */
        try_resync(n);
    }
    if (transfer_can_evacuate(n) && now_us >= s->transfer_us) {
        transfer_leadership(n, now_us);
    }
}

uint64_t stuck_deadline(const struct node *n)
{
    return n->stuck.at != 0 ? n->stuck.poll_us : UINT64_MAX;
}
