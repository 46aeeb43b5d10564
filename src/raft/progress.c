#include "raft/progress.h"

#include "base/assert.h"

void progress_init(struct progress *p, raft_index next)
{
    ASSERT(next > 0);
    *p = (struct progress){.mode = RAFT_PROBE, .next = next};
}

/* Returns the size of unacknowledged entries, excluding compacted ones. */
static uint64_t in_flight_bytes(const struct progress *p, const struct trail *t)
{
    raft_index lo = (p->match > t->base.index ? p->match : t->base.index) + 1;
    return lo >= p->next ? 0 : trail_bytes(t, lo, p->next);
}

raft_index progress_sendable(const struct progress *p, const struct trail *t,
                             const struct progress_limits *limits)
{
    /* There is nothing to send if the next entry does not exist yet, or has been compacted. */
    if (p->mode == RAFT_SNAPSHOT || p->next > t->last || p->next <= t->base.index) {
        return p->next;
    }
    uint64_t count = t->last + 1 - p->next;
    if (count > limits->append_entries_max) {
        count = limits->append_entries_max;
    }
    uint64_t size_bytes = limits->append_bytes_max;
    if (p->mode == RAFT_PROBE) {
        if (p->probe_sent) {
            return p->next;
        }
    } else {
        /* The append must also fit in the unused part of the window. */
        uint64_t in_flight = p->next - 1 - p->match;
        uint64_t used_bytes = in_flight_bytes(p, t);
        if (in_flight >= limits->window_entries || used_bytes >= limits->window_bytes) {
            return p->next;
        }
        if (count > limits->window_entries - in_flight) {
            count = limits->window_entries - in_flight;
        }
        if (size_bytes > limits->window_bytes - used_bytes) {
            size_bytes = limits->window_bytes - used_bytes;
        }
    }
    return trail_fit(t, p->next, p->next + count, size_bytes);
}

void progress_sent(struct progress *p, raft_index end)
{
    ASSERT(end >= p->next);
    ASSERT(p->mode != RAFT_SNAPSHOT);
    p->next = end;
    p->probe_sent = p->mode == RAFT_PROBE;
}

bool progress_idle(const struct progress *p)
{
    return p->mode == RAFT_REPLICATE && p->match + 1 == p->next;
}

bool progress_accepted(struct progress *p, raft_index match, raft_index last)
{
    /* A leader's log never shrinks, so only a faulty peer can acknowledge more. */
    if (match > last) {
        return false;
    }
    if (match > p->match) {
        p->match = match;
    }
    if (p->mode == RAFT_SNAPSHOT) {
        /* Stay in snapshot mode, because the entries after match may still be compacted. */
        p->next = p->match >= p->next ? p->match + 1 : p->next;
        return true;
    }
    if (p->match + 1 >= p->next) {
        /* All sent entries are acknowledged, so pipelining can start. */
        p->next = p->match + 1;
        p->mode = RAFT_REPLICATE;
        p->probe_sent = false;
    }
    return true;
}

/* Replies can be delayed, duplicated or reordered, so a rejection may describe an earlier state. */
static bool is_rejection_stale(const struct progress *p, struct progress_rejection rejection)
{
    /* Heartbeats in snapshot mode match every log, so the append was sent in an earlier mode. */
    if (p->mode == RAFT_SNAPSHOT) {
        return true;
    }
    /* After one append is lost, the follower rejects the rest of the window. Rewinding for each of
     * those rejections would send the same entries many times. */
    if (rejection.sent_us < p->rewound_us) {
        return true;
    }
    /* The follower has since acknowledged the entry that it lacked. */
    if (rejection.prev_index <= p->match) {
        return true;
    }
    /* next has already been rewound to that entry or further. The send time does not reveal this if
     * the append and the rewind have the same timestamp. */
    return rejection.prev_index >= p->next;
}

bool progress_rejected(struct progress *p, struct progress_rejection rejection, uint64_t now_us)
{
    if (is_rejection_stale(p, rejection)) {
        return false;
    }
    /* Whatever the hint says, the search must move back by at least one entry in order to end. It
     * never moves below match, because the logs are known to agree up to there. */
    raft_index agree = rejection.match_hint;
    if (agree >= rejection.prev_index) {
        agree = rejection.prev_index - 1;
    }
    p->mode = RAFT_PROBE;
    p->probe_sent = false;
    p->next = (agree > p->match ? agree : p->match) + 1;
    p->rewound_us = now_us;
    return true;
}

void progress_lost(struct progress *p, uint64_t now_us)
{
    /* A probe keeps its guess. Its match may still be 0, so a rewind would resend the whole log. */
    if (p->mode == RAFT_REPLICATE) {
        p->mode = RAFT_PROBE;
        p->next = p->match + 1;
        p->rewound_us = now_us;
    }
    p->probe_sent = false;
}

void progress_need_snapshot(struct progress *p)
{
    p->mode = RAFT_SNAPSHOT;
    p->probe_sent = false;
}

void progress_snapshot_installed(struct progress *p, raft_index last)
{
    if (p->mode != RAFT_SNAPSHOT) {
        return;
    }
    if (last > p->match) {
        p->match = last;
    }
    p->mode = RAFT_PROBE;
    p->probe_sent = false;
    p->next = p->match + 1;
}
