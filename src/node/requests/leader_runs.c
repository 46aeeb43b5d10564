#include "node/requests/leader_runs.h"

#include "node/node_internal.h"
#include "wire/fence.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

void leader_runs_close(struct node *n)
{
    buffer_close(&n->leader_runs.open);
    buffer_close(&n->leader_runs.payload);
}

/* ---- Barriers -------------------------------------------------------------------------------- */

struct run_barrier run_barrier_begin(const struct node *n)
{
    return (struct run_barrier){.arrival = n->proposals.arrivals};
}

bool run_barrier_poll(const struct node *n, struct run_barrier *barrier)
{
    if (barrier->index == 0) {
        if (proposals_has_fenced_until(n, barrier->arrival)) {
            return false;
        }
        /* Forwarded commands and those that have timed out can still be in the log. */
        barrier->index = raft_last_index(n->raft);
    }
    return n->apply.last_applied >= barrier->index;
}

/* ---- Runs of scripts ------------------------------------------------------------------------- */

static void reply_to_report(struct node *n, enum err err)
{
    script_host_reply(n->scripts, n->leader_runs.request_id, err, NULL, (struct slice){0});
    n->leader_runs.request_id = 0;
}

void leader_runs_report(struct node *n, const struct script_request *request)
{
    struct leader_runs *runs = &n->leader_runs;
    if (runs->request_id != 0) { /* It belongs to an earlier leadership. */
        reply_to_report(n, ERR_NOT_LEADER);
    }
    const struct bytes params = slice_bytes(request->params);
    runs->last_reported = view_as_u64(view_at(params, 0));
    buffer_clear(&runs->open);
    buffer_add_bytes(&runs->open, view_at(params, 1));
    runs->request_id = request->id;
    runs->barrier = run_barrier_begin(n);
    node_request_round(n);
}

void leader_runs_round(struct node *n)
{
    if (n->leader_runs.request_id == 0) {
        return;
    }
    if (!node_is_leader(n)) {
        reply_to_report(n, ERR_NOT_LEADER);
    } else if (run_barrier_poll(n, &n->leader_runs.barrier)) {
        reply_to_report(n, ERR_OK);
    }
}

static bool is_run_open(const struct leader_runs *runs, uint64_t number)
{
    if (number > runs->last_reported) {
        return true;
    }
    struct reader r = reader_of(buffer_bytes(&runs->open));
    for (uint32_t left = read_array(&r); left > 0; left--) {
        if (read_u64(&r) == number) {
            return true;
        }
    }
    return false;
}

/* ---- Fences ---------------------------------------------------------------------------------- */

struct bytes leader_runs_resolve_fence(struct node *n, struct bytes payload)
{
    struct entry_origin origin;
    const struct bytes command = entry_command(payload, &origin);
    uint64_t run;
    if (!fence_run_parse(origin.fence_key, &run)) {
        return payload;
    }
    /* The command is appended even so. It may be a retransmission of one that has succeeded, and
     * only its session can tell. */
    if (!is_run_open(&n->leader_runs, run) && origin.fence == n->hook_events.ready_index) {
        origin.fence = FENCE_RUN_ENDED;
    }
    /* The key of an ended run tells the proposers whose command has failed. */
    if (origin.fence != FENCE_RUN_ENDED) {
        origin.fence_key = (struct bytes){0};
    }
    struct buffer *out = &n->leader_runs.payload;
    buffer_clear(out);
    entry_begin_command(&origin, out);
    write_raw(out, command);
    entry_end_command(&origin, out);
    return buffer_bytes(out);
}
