#include "node/options.h"

enum { US_PER_MS = 1000 };

/* Widens the timeout range when pre-vote is disabled, because randomization is then the only
 * protection against repeated split votes. */
uint64_t config_election_ms(const struct config *c)
{
    uint64_t max_ms = c->election_max_ms;
    bool is_narrow = !c->prevote && max_ms < 2 * c->election_min_ms;
    return is_narrow ? 2 * c->election_min_ms : max_ms;
}

static struct raft_options make_raft_options(const struct config *c)
{
    uint64_t min_us = c->election_min_ms * US_PER_MS;
    return (struct raft_options){
        .election_min_us = min_us,
        .election_max_us = config_election_ms(c) * US_PER_MS,
        .heartbeat_us = c->heartbeat_ms * US_PER_MS,
        .lease_us = min_us,    /* the longest that the core allows */
        .drift_permille = 100, /* Leases are safe while clock rates are off by at most 10%. */
        .window_entries = 16384,
        .window_bytes = 8 << 20,
        .append_entries_max = 4096,
        .append_bytes_max = 1 << 20,
        .uncommitted_bytes_max = 64 << 20,
        .transfer_timeout_us = min_us,
        .disk_timeout_us = c->disk_timeout_ms * US_PER_MS,
        .prevote = c->prevote,
        .check_quorum = c->check_quorum,
        .fast_failover = c->fast_failover,
    };
}

struct node_options config_options(const struct config *c)
{
    return (struct node_options){
        .raft = make_raft_options(c),
        .stall_tolerance_ms = c->stall_tolerance_ms,
        .segment_bytes = c->limits.segment_bytes,
        .pending_max = (uint32_t)c->limits.pending,
        .proposal_bytes_max = (uint32_t)c->limits.proposal_bytes,
        .history_bytes_max = c->limits.history_bytes,
        .range_bytes_max = c->limits.range_bytes,
        .cache_bytes_max = c->limits.cache_bytes,
        .snapshot = {.entries = c->snapshot.entries,
                     .bytes = c->snapshot.bytes,
                     .keep_entries = c->snapshot.keep_entries,
                     .keep_bytes = c->snapshot.keep_bytes,
                     .apply_ms = c->snapshot.apply_ms,
                     .hold_bytes = c->snapshot.hold_bytes},
    };
}

struct script_limits config_script_limits(const struct config *c)
{
    return (struct script_limits){.budget_us = c->limits.script_budget_ms * US_PER_MS,
                                  .memory_bytes = c->limits.script_memory_bytes};
}
