#include "node/requests/tenures.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/checksum.h"
#include "node/node_internal.h"
#include "wire/fence.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

void tenures_close(struct node *n)
{
    buffer_close(&n->tenures.open);
    free(n->tenures.tokens);
    buffer_close(&n->tenures.payload);
}

/* ---- Barriers -------------------------------------------------------------------------------- */

struct tenure_barrier tenure_barrier_begin(struct node *n)
{
    /* A report can arrive after the leadership has ended. Its barrier then protects nothing. */
    if (node_is_leader(n)) {
        proposals_fail_bare_backlog(n);
    }
    return (struct tenure_barrier){.arrival = n->proposals.arrivals};
}

bool tenure_barrier_poll(const struct node *n, struct tenure_barrier *barrier)
{
    if (barrier->index == 0) {
        if (proposals_has_bare_until(n, barrier->arrival)) {
            return false;
        }
        /* Forwarded and timed-out commands, and those with a fence key, can be in the log. */
        barrier->index = raft_last_index(n->raft);
    }
    return n->apply.last_applied >= barrier->index;
}

/* ---- Tenures of scripts ---------------------------------------------------------------------- */

static void reply_to_report(struct node *n, enum err err)
{
    script_host_reply(n->scripts, n->tenures.request_id, err, NULL, (struct slice){0});
    n->tenures.request_id = 0;
}

void tenures_report(struct node *n, const struct script_request *request)
{
    struct tenures *tenures = &n->tenures;
    if (tenures->request_id != 0) { /* It belongs to an earlier leadership. */
        reply_to_report(n, ERR_NOT_LEADER);
    }
    /* The parameters are [last_reported, open]; see struct tenures. */
    const struct bytes params = slice_bytes(request->params);
    tenures->last_reported = view_as_u64(view_at(params, 0));
    buffer_clear(&tenures->open);
    buffer_add_bytes(&tenures->open, view_at(params, 1));
    tenures->request_id = request->id;
    tenures->barrier = tenure_barrier_begin(n);
    node_request_round(n);
}

void tenures_round(struct node *n)
{
    if (n->tenures.needs_entry) {
        n->tenures.needs_entry = false;
        /* An entry that is not applied yet serves as well. After a failure, the tenure asks again. */
        if (node_is_leader(n) && raft_last_index(n->raft) == n->apply.last_applied) {
            struct raft_pos at;
            (void)batch_propose_time(n, &at);
        }
    }
    if (n->tenures.request_id == 0) {
        return;
    }
    if (!node_is_leader(n)) {
        reply_to_report(n, ERR_NOT_LEADER);
    } else if (tenure_barrier_poll(n, &n->tenures.barrier)) {
        reply_to_report(n, ERR_OK);
    }
}

static bool is_tenure_open(const struct tenures *tenures, uint64_t number)
{
    if (number > tenures->last_reported) {
        return true;
    }
    struct reader r = reader_of(buffer_bytes(&tenures->open));
    for (uint32_t left = read_array(&r); left > 0; left--) {
        if (read_u64(&r) == number) {
            return true;
        }
    }
    return false;
}

/* ---- Tokens ---------------------------------------------------------------------------------- */

/* Returns true if the token dates from the leadership of this node. Every token of an earlier
 * leadership is a committed index, and therefore precedes the no-op of this one. */
static bool is_of_this_leadership(const struct node *n, uint64_t token)
{
    return n->hook_events.ready_term == raft_current_term(n->raft) &&
           token >= n->hook_events.ready_index;
}

/* Keeps the tokens that can still fence a write, and those that a new tenure could repeat. */
static void forget_old_tokens(struct node *n)
{
    struct tenures *tenures = &n->tenures;
    size_t kept = 0;
    for (size_t i = 0; i < tenures->tokens_count; i++) {
        const struct tenure_token t = tenures->tokens[i];
        const bool is_open = is_of_this_leadership(n, t.token) && is_tenure_open(tenures, t.tenure);
        if (is_open || t.token == n->apply.last_applied) {
            tenures->tokens[kept++] = t;
        }
    }
    tenures->tokens_count = kept;
}

/* Returns true if an ended tenure of the same app had this token. All work of an app counts, because
 * a new version may have renamed it. Other apps do not, so that their failing work cannot use up the
 * last index before the disks became full. */
static bool repeats_token(const struct tenures *tenures, const struct tenure_token *next)
{
    for (size_t i = 0; i < tenures->tokens_count; i++) {
        const struct tenure_token *t = &tenures->tokens[i];
        if (t->app == next->app && t->token == next->token && !is_tenure_open(tenures, t->tenure)) {
            return true;
        }
    }
    return false;
}

/* Records the token of a tenure that began in the given term. */
static enum err add_token(struct node *n, raft_term term, const struct tenure_token *next)
{
    struct tenures *tenures = &n->tenures;
    if (!node_is_leader(n) || term != raft_current_term(n->raft)) {
        return ERR_NOT_LEADER;
    }
    forget_old_tokens(n);
    if (repeats_token(tenures, next)) {
        if (refusal_disk_reason(n) != NULL) {
            return ERR_NO_SPACE;
        }
        tenures->needs_entry = true;
        node_request_round(n);
        return ERR_BUSY;
    }
    ARRAY_MAKE_ROOM(tenures->tokens, tenures->tokens_count, tenures->tokens_capacity, 8);
    tenures->tokens[tenures->tokens_count++] = *next;
    return ERR_OK;
}

void tenures_issue_token(struct node *n, const struct script_request *request)
{
    const struct bytes params = slice_bytes(request->params);
    const struct tenure_token next = {.tenure = view_as_u64(view_at(params, 0)),
                                      .app = XXH64(request->app, strlen(request->app), 0),
                                      .token = n->apply.last_applied};
    const enum err err = add_token(n, view_as_u64(view_at(params, 1)), &next);
    struct buffer result = {0};
    write_u64(&result, next.token);
    script_host_reply(n->scripts, request->id, err, NULL,
                      err == ERR_OK ? slice_copy(buffer_bytes(&result)) : (struct slice){0});
    buffer_close(&result);
}

/* ---- Fences ---------------------------------------------------------------------------------- */

static bool has_open_tenure(const struct tenures *tenures, uint64_t token)
{
    for (size_t i = 0; i < tenures->tokens_count; i++) {
        const struct tenure_token *t = &tenures->tokens[i];
        if (t->token == token && is_tenure_open(tenures, t->tenure)) {
            return true;
        }
    }
    return false;
}

/* Returns the token to log for a bare one. A token that is left unchanged fails when it is applied,
 * unless it is that of the leadership. */
static uint64_t resolve_bare_token(const struct node *n, uint64_t token)
{
    const struct tenures *tenures = &n->tenures;
    if (!is_of_this_leadership(n, token) || token == n->hook_events.ready_index) {
        return token;
    }
    if (has_open_tenure(tenures, token)) {
        return n->hook_events.ready_index;
    }
    const size_t count = tenures->tokens_count;
    return count > 0 && token <= tenures->tokens[count - 1].token ? FENCE_TENURE_ENDED : token;
}

/* A token of another leadership fails anyway, and its tenure numbers mean nothing here. */
static bool names_ended_tenure(const struct node *n, const struct entry_origin *origin)
{
    struct fence_holders holders = fence_holders_of(origin->fence, origin->fence_key);
    struct fence_holder holder;
    while (fence_holders_next(&holders, &holder)) {
        uint64_t tenure;
        if (fence_tenure_parse(holder.key, &tenure) && is_of_this_leadership(n, holder.token) &&
            !is_tenure_open(&n->tenures, tenure)) {
            return true;
        }
    }
    return false;
}

struct bytes tenures_resolve_fence(struct node *n, struct bytes payload)
{
    struct entry_origin origin;
    const struct bytes command = entry_command(payload, &origin);
    uint64_t tenure;
    if (origin.fence_key.size == 0) {
        origin.fence = resolve_bare_token(n, origin.fence);
    } else if (names_ended_tenure(n, &origin)) {
        /* The command is still appended, with a fence that fails. It may be a retransmission of a
         * successful command, and only its session can tell. The key stays in the entry, because
         * the proposer needs it to recognize its own command without the token. */
        origin.fence = FENCE_TENURE_ENDED;
    } else if (fence_tenure_parse(origin.fence_key, &tenure)) {
        origin.fence_key = (struct bytes){0};
        if (is_of_this_leadership(n, origin.fence)) {
            origin.fence = n->hook_events.ready_index;
        }
    } else {
        return payload;
    }
    struct buffer *out = &n->tenures.payload;
    buffer_clear(out);
    entry_begin_command(&origin, out);
    write_raw(out, command);
    entry_end_command(&origin, out);
    return buffer_bytes(out);
}
