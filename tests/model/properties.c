#include "properties.h"

struct view properties_observe(struct host *h)
{
    struct view view = {
        .role = raft_role(h->core),
        .term = (uint8_t)raft_current_term(h->core),
        .commit_index = (uint8_t)raft_commit_index(h->core),
        .holds_lease = (h->now_us < h->working_until_us),
        .is_writing = (h->pending_count > 0),
        .is_recording = (h->recording_us != 0),
        .log = *host_log(h),
    };
    /* Trying a lease read in every state is cheaper than an action, and needs no budget. */
    const struct raft_event read = {.type = RAFT_EVENT_READ,
                                    .now_us = h->now_us,
                                    .read = {.token = UINT64_MAX, .allow_lease = true}};
    struct raft_effects effects;
    raft_step(h->core, &read, &effects);
    for (uint32_t i = 0; i < effects.reads_count; i++) {
        if (effects.reads[i].token == read.read.token && effects.reads[i].err == ERR_OK) {
            view.serves_lease_read = true;
            view.lease_read_index = (uint8_t)effects.reads[i].index;
        }
    }
    return view;
}

/* ---- One host -------------------------------------------------------------------------------- */

/* A key lease expires early if cluster time runs faster than the fastest clock. */
static const char *check_interval(struct log_entry earlier, uint64_t tick, uint64_t cluster_time_us)
{
    if (cluster_time_us < earlier.cluster_time_us) {
        return "cluster time decreases within a log";
    }
    const uint64_t real_ms = (tick - earlier.tick) * bounds.tick_ms;
    if (cluster_time_us - earlier.cluster_time_us > real_ms * (1000 + DRIFT_PERMILLE)) {
        return "cluster time outruns real time";
    }
    return NULL;
}

/* Compares each entry of a leader with the next one, and the last entry with the present. Every
 * other log is a prefix of one that a leader has had. */
static const char *check_cluster_time(const struct host *h)
{
    if (raft_role(h->core) != RAFT_LEADER) {
        return NULL;
    }
    const struct entries *log = host_log(h);
    uint64_t tick = h->tick;
    uint64_t cluster_time_us = raft_cluster_time_us(h->core, h->now_us);
    for (uint64_t i = log->count; i-- > 0;) {
        const char *violation = check_interval(log->at[i], tick, cluster_time_us);
        if (violation != NULL) {
            return violation;
        }
        tick = log->at[i].tick;
        cluster_time_us = log->at[i].cluster_time_us;
    }
    return NULL;
}

const char *properties_check_host(const struct host *h, const struct output *out)
{
    for (uint32_t i = 0; i < out->reads_count; i++) {
        const struct raft_read_result *read = &out->reads[i];
        const raft_index committed_at_start = read->token;
        if (read->err == ERR_OK && read->index < committed_at_start) {
            return "a ReadIndex read is stale";
        }
    }
    return check_cluster_time(h);
}

/* ---- The cluster ----------------------------------------------------------------------------- */

static bool is_same_entry(const struct entries *a, const struct entries *b, uint64_t i)
{
    return memcmp(&a->at[i], &b->at[i], sizeof a->at[i]) == 0;
}

const char *properties_record(struct history *history, raft_id node, const struct view *view)
{
    if (view->role == RAFT_LEADER) {
        uint8_t *leader = &history->leaders[view->term];
        if (*leader != 0 && *leader != node) {
            return "a term has two leaders"; /* Election Safety */
        }
        *leader = (uint8_t)node;
    }
    struct entries *committed = &history->committed;
    for (uint64_t i = 0; i < view->commit_index; i++) {
        if (i == committed->count) {
            committed->at[committed->count++] = view->log.at[i];
            history->commit_terms[i] = view->term;
        } else if (!is_same_entry(committed, &view->log, i)) {
            return "two different entries are committed at one index"; /* State Machine Safety */
        }
    }
    return NULL;
}

/* Leader Completeness: a leader has every entry that was committed in an earlier term. */
static bool is_complete(const struct history *history, const struct view *leader)
{
    for (uint64_t i = 0; i < history->committed.count; i++) {
        if (history->commit_terms[i] < leader->term &&
            !is_same_entry(&history->committed, &leader->log, i)) {
            return false;
        }
    }
    return true;
}

const char *properties_check_cluster(const struct history *history,
                                     const struct view *const views[NODES_MAX])
{
    uint32_t holders = 0;
    for (uint32_t i = 0; i < bounds.nodes; i++) {
        const struct view *view = views[i];
        if (view->holds_lease) {
            holders++;
        }
        if (view->serves_lease_read && view->lease_read_index < history->committed.count) {
            return "a lease read is stale";
        }
        if (view->role == RAFT_LEADER && !is_complete(history, view)) {
            return "a leader lacks a committed entry";
        }
    }
    return holders > 1 ? "two nodes hold the leader lease" : NULL;
}
