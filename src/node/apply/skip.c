#include "node/apply/skip.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

/* ---- Markers in the log ---------------------------------------------------------------------- */

/* Returns the index that a marker skips, or 0 if the payload is malformed. */
static raft_index decode_target(struct bytes payload)
{
    struct reader r = reader_of(payload);
    raft_index target = read_u64(&r);
    return reader_end(&r) == ERR_OK ? target : 0;
}

void skip_appended(struct node *n, raft_index index, struct bytes body)
{
    struct entry e;
    if (entry_peek_kind(body) != ENTRY_SKIP || entry_decode(body, &e) != ERR_OK) {
        return;
    }
    struct skips *s = &n->skips;
    ARRAY_MAKE_ROOM(s->list, s->count, s->capacity, 4);
    s->list[s->count++] = (struct skip){.at = index, .target = decode_target(e.payload)};
}

void skip_truncate(struct node *n, raft_index from)
{
    struct skips *s = &n->skips;
    while (s->count > 0 && s->list[s->count - 1].at >= from) {
        s->count--;
    }
}

void skip_compact(struct node *n, raft_index index)
{
    struct skips *s = &n->skips;
    size_t removed = 0;
    while (removed < s->count && s->list[removed].at <= index) {
        removed++;
    }
    if (removed > 0) {
        s->count -= removed;
        memmove(s->list, s->list + removed, s->count * sizeof *s->list);
    }
}

enum skip_verdict skip_lookup(const struct node *n, raft_index index)
{
    enum skip_verdict verdict = SKIP_NONE;
    for (size_t i = 0; i < n->skips.count; i++) {
        const struct skip *s = &n->skips.list[i];
        if (s->target == index && s->at > index) {
            if (s->at <= n->commit_index) {
                return SKIP_COMMITTED;
            }
            verdict = SKIP_WAIT;
        }
    }
    return verdict;
}

/* Between a target and its marker, a node that applied the target has not noticed the skip yet, so
 * its state can differ from the state of the other nodes. */
bool node_may_diverge_at(const struct node *n, raft_index index)
{
    for (size_t i = 0; i < n->skips.count; i++) {
        if (n->skips.list[i].target <= index && index < n->skips.list[i].at) {
            return true;
        }
    }
    return false;
}

/* ---- Records in the state -------------------------------------------------------------------- */

/* The key of a record is a two-byte prefix and the skipped index in big-endian order. The value is
 * empty. */
enum { RECORD_KEY_BYTES = 10 };

static struct bytes record_key(raft_index index, uint8_t out[RECORD_KEY_BYTES])
{
    out[0] = MACHINES_KEY_SYSTEM;
    out[1] = 'x';
    for (int i = 0; i < 8; i++) {
        out[2 + i] = (uint8_t)(index >> (56 - 8 * i));
    }
    return bytes_of(out, RECORD_KEY_BYTES);
}

void skip_record(struct node *n, raft_index index)
{
    uint8_t key[RECORD_KEY_BYTES];
    enum err e = state_set(n->state, record_key(index, key), (struct bytes){0});
    ASSERT(e == ERR_OK);
}

raft_index skip_find_missed(const struct node *n, raft_index at, const struct entry *e)
{
    uint8_t key[RECORD_KEY_BYTES];
    struct bytes value;
    raft_index target = decode_target(e->payload);
    bool valid = target != 0 && target < at;
    return valid && !state_get(n->state, record_key(target, key), &value) ? target : 0;
}

/* ---- Skip requests --------------------------------------------------------------------------- */

static void reject_request(struct node *n, const struct skip_request *q, enum err err,
                           const char *message)
{
    node_reply_later(n, q->reply, q->ctx, &(struct node_reply){.err = err, .message = message});
}

static void finish_request(struct node *n, enum err err, const char *message)
{
    struct pending_skip *pending = &n->pending_skip;
    if (!pending->active) {
        return;
    }
    pending->active = false;
    struct buffer result = {0};
    if (err == ERR_OK) {
        write_map(&result, 2);
        write_u64_field(&result, "index", pending->request.target);
        write_u64_field(&result, "at", pending->at.index);
    }
    node_reply_later(
        n, pending->request.reply, pending->request.ctx,
        &(struct node_reply){.err = err, .message = message, .result = buffer_bytes(&result)});
    buffer_close(&result);
}

/* Rejects the skip request if a member has applied the entry, because the other nodes can resync
 * from that member. An unreachable member may also have applied the entry. */
static enum err check_members(struct node *n, const struct skip_request *q, struct errmsg *errmsg)
{
    const struct membership *members = members_current(n);
    for (uint32_t i = 0; i < members->count; i++) {
        const struct membership_member *m = &members->at[i];
        if (m->id == n->id) {
            continue;
        }
        raft_index applied;
        bool known = stuck_peer_applied(n, m->id, &applied);
        if (known && applied >= q->target) {
            return err_format(errmsg, ERR_CONFLICT,
                              "%s has applied entry %" PRIu64
                              "; the other nodes will resync from it automatically",
                              m->name, q->target);
        }
        if (!known && !q->force) {
            return err_format(errmsg, ERR_UNREACHABLE,
                              "cannot tell whether %s has applied entry %" PRIu64
                              "; start it so that the others can resync, or, if it is lost, use "
                              "--force, which may undo acknowledged results",
                              m->name, q->target);
        }
    }
    return ERR_OK;
}

/* Requires the leader to be stuck at the entry. This guarantees that at least one node has not
 * applied the entry when the marker commits. */
static enum err check_request(struct node *n, const struct skip_request *q, struct errmsg *errmsg)
{
    raft_index stuck_at = n->stuck.at;
    if (q->target == 0 || q->target > n->commit_index) {
        return err_format(errmsg, ERR_INVALID,
                          "entry %" PRIu64 " is not committed; the commit index is %" PRIu64,
                          q->target, n->commit_index);
    }
    if (q->target <= n->apply.last_applied) {
        return err_format(errmsg, ERR_CONFLICT,
                          "entry %" PRIu64
                          " is already applied and can only be undone by another command",
                          q->target);
    }
    if (stuck_at == 0) {
        return err_format(
            errmsg, ERR_CONFLICT,
            "the leader, %s, is not stuck; only an entry that no node can apply may be skipped",
            n->name);
    }
    bool can_skip = n->stuck.reason == STUCK_CRASHED || n->stuck.reason == STUCK_FAILED;
    if (stuck_at != q->target || !can_skip) {
        return err_format(errmsg, ERR_CONFLICT, "the leader, %s, is stuck %s: %s", n->name,
                          stuck_at != q->target ? "at another entry"
                                                : "for a reason that a skip does not resolve",
                          n->stuck.text);
    }
    return check_members(n, q, errmsg);
}

void skip_begin(struct node *n, const struct skip_request *q)
{
    struct pending_skip *pending = &n->pending_skip;
    struct errmsg errmsg = {""};
    enum err e = check_request(n, q, &errmsg);
    if (e != ERR_OK) {
        reject_request(n, q, e, errmsg.text);
        return;
    }
    if (pending->active || skip_lookup(n, q->target) != SKIP_NONE) {
        reject_request(n, q, ERR_BUSY,
                       "the entry is already being skipped; check moonkeeper status");
        return;
    }
    struct buffer payload = {0};
    write_u64(&payload, q->target);
    const struct entry entry = {.kind = ENTRY_SKIP, .payload = buffer_bytes(&payload)};
    struct raft_pos at;
    e = batch_propose_entry(n, &entry, NULL, &at);
    buffer_close(&payload);
    if (e != ERR_OK) {
        reject_request(n, q, e, NULL);
        return;
    }
    log_warn(n->ports.log, "skipping log entry at operator request", log_u64("entry", q->target),
             log_u64("by", at.index));
    *pending = (struct pending_skip){
        .active = true, .request = *q, .at = at, .deadline_us = node_now(n) + q->timeout_us};
}

void skip_complete(struct node *n, raft_index index)
{
    if (n->pending_skip.active && index == n->pending_skip.request.target) {
        finish_request(n, ERR_OK, NULL);
    }
}

void skip_tick(struct node *n, uint64_t now_us)
{
    if (n->pending_skip.active && now_us >= n->pending_skip.deadline_us) {
        finish_request(n, ERR_OUTCOME_UNKNOWN,
                       "the skip is in the log but has not taken effect on this node yet; check "
                       "moonkeeper status");
    }
}

uint64_t skip_deadline(const struct node *n)
{
    return n->pending_skip.active ? n->pending_skip.deadline_us : UINT64_MAX;
}

void skip_close(struct node *n)
{
    finish_request(n, ERR_OUTCOME_UNKNOWN, NULL);
    free(n->skips.list);
    n->skips = (struct skips){0};
}
