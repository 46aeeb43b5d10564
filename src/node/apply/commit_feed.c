/* The commit feed is a cursor over the applied log. Slow scripts exert backpressure, so they lag
 * instead of losing entries. */
#include "base/assert.h"
#include "node/node_internal.h"
#include "wire/writer.h"

enum {
    READ_BYTES_MAX = 1 << 20,
    RETRY_US = 1000000, /* Delay after a failed read. */
};

void commit_feed_close(struct node *n)
{
    store_read_close(&n->commit_feed.read);
}

static void emit_gap(struct node *n, raft_index from, raft_index to)
{
    struct buffer fields = {0};
    write_map(&fields, 2);
    write_text(&fields, "from");
    write_u64(&fields, from);
    write_text(&fields, "to");
    write_u64(&fields, to);
    hook_events_emit(n, "gap", raft_current_term(n->raft), buffer_bytes(&fields));
    buffer_close(&fields);
}

void commit_feed_resume(struct node *n, raft_index from, uint64_t generation)
{
    ASSERT(from > 0);
    struct raft_status *status = &n->status;
    raft_status(n->raft, status);
    n->commit_feed.generation = generation;
    n->commit_feed.next = from;
    n->commit_feed.active = true;
    if (n->commit_feed.next <= status->snapshot.index) {
        emit_gap(n, n->commit_feed.next, status->snapshot.index);
        n->commit_feed.next = status->snapshot.index + 1;
    }
    node_request_round(n);
}

/* Delivers one entry. Returns false if the script queue is full. */
static bool deliver_entry(struct node *n, raft_index index, raft_term term, struct slice body)
{
    struct script_commit commit = {
        .index = index,
        .term = term,
        .feed = n->commit_feed.generation,
        .entry = body,
        .outcome = outcomes_at(&n->apply.outcomes, index),
    };
    return script_host_commit(n->scripts, &commit);
}

static void on_read_done(struct store_read *read)
{
    struct node *n = read->ctx;
    struct commit_feed *f = &n->commit_feed;
    f->reading = false;
    /* NOT_FOUND is reported as a gap. */
    bool failed = read->err != ERR_OK && read->err != ERR_NOT_FOUND;
    if (failed && !f->failing) {
        log_warn(n->ports.log, "cannot read the log for commit hooks; retrying",
                 log_text("err", read->errmsg.text));
    }
    f->failing = failed;
    f->retry_us = failed ? node_now(n) + RETRY_US : 0;
    for (uint32_t i = 0; i < read->count && f->active; i++) {
        /* The cursor may have moved, or the entry may have been overwritten, during the read. */
        if (read->lo + i != f->next || f->next > n->apply.last_applied ||
            f->next < n->apply.outcomes.first ||
            read->entries[i].term != raft_term_at(n->raft, f->next)) {
            continue;
        }
        f->active = deliver_entry(n, f->next, read->entries[i].term, read->entries[i].body);
        f->next += f->active;
    }
    store_read_close(read);
    node_request_round(n);
}

void commit_feed_pump(struct node *n)
{
    struct commit_feed *f = &n->commit_feed;
    if (n->scripts == NULL || !script_host_wants_commits(n->scripts)) {
        return;
    }
    while (f->active && !f->reading && f->next <= n->apply.last_applied) {
        const struct log_cache_entry *entry = log_cache_at(&n->log, f->next);
        if (f->next < n->apply.outcomes.first) {
            emit_gap(n, f->next, n->apply.outcomes.first - 1);
            f->next = n->apply.outcomes.first;
            continue;
        }
        if (entry == NULL && node_now(n) < f->retry_us) {
            return;
        }
        if (entry == NULL) {
            f->read = (struct store_read){.lo = f->next,
                                          .hi = n->apply.last_applied + 1,
                                          .bytes_max = READ_BYTES_MAX,
                                          .done = on_read_done,
                                          .ctx = n};
            f->reading = true;
            store_read(n->store, &f->read);
            return;
        }
        f->active = deliver_entry(n, f->next, entry->term, entry->body);
        f->next += f->active;
    }
}

void commit_feed_tick(struct node *n, uint64_t now_us)
{
    if (now_us >= commit_feed_deadline(n)) {
        n->commit_feed.retry_us = 0;
        node_request_round(n);
    }
}

uint64_t commit_feed_deadline(const struct node *n)
{
    const struct commit_feed *f = &n->commit_feed;
    return f->active && !f->reading && f->retry_us != 0 ? f->retry_us : UINT64_MAX;
}
