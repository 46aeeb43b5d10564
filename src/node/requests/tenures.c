#include "node/requests/tenures.h"

#include "node/node_internal.h"
#include "wire/fence.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

void tenures_close(struct node *n)
{
    buffer_close(&n->tenures.open);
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

/* ---- Fences ---------------------------------------------------------------------------------- */

struct bytes tenures_resolve_fence(struct node *n, struct bytes payload)
{
    struct entry_origin origin;
    const struct bytes command = entry_command(payload, &origin);
    uint64_t tenure;
    if (!fence_tenure_parse(origin.fence_key, &tenure)) {
        return payload;
    }
    /* The command of an ended tenure is still appended, with a fence that fails. It may be a
     * retransmission of a successful command, and only its session can tell. A token of another
     * leadership fails anyway, and its tenure numbers mean nothing here. */
    const bool has_current_token = origin.fence == n->hook_events.ready_index;
    if (!is_tenure_open(&n->tenures, tenure) && has_current_token) {
        origin.fence = FENCE_TENURE_ENDED;
    }
    /* The key stays in the entry only if the tenure has ended. Its token is then gone, so a
     * proposer needs the key to recognize its own command. */
    if (origin.fence != FENCE_TENURE_ENDED) {
        origin.fence_key = (struct bytes){0};
    }
    struct buffer *out = &n->tenures.payload;
    buffer_clear(out);
    entry_begin_command(&origin, out);
    write_raw(out, command);
    entry_end_command(&origin, out);
    return buffer_bytes(out);
}
