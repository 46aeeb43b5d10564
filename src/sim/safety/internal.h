/* Safety checker internals.
 *
 *   safety.c: observer callbacks, roles, terms, votes and leases
 *   log.c: log contents, commits and applied entries
 *   time.c: rate of cluster time
 *   durable.c: durability
 *   promises.c: the record of promises to leaders
 *   scripts.c: leader-only tasks and script queues
 *   hooks.c: commit hooks and election hooks
 *   singleton.c: mutual exclusion of a singleton
 *   fencing.c: fenced writes of earlier runs
 *   load.c: memory bounds */
#ifndef MK_SIM_SAFETY_INTERNAL_H
#define MK_SIM_SAFETY_INTERNAL_H

#include "base/pair_map.h"
#include "sim/safety/safety.h"
#include "wire/raft_codec.h"

/* A write requested by the Raft core that is not yet known to be durable. */
struct pending_write {
    uint64_t jobs_started; /* only later disk jobs can contain this write */
    /* The rest is a copy of raft_effects.persist. */
    bool hard_state;
    raft_term term;
    raft_id vote;
    raft_index truncate_from, lo, hi;
};

/* Delivery position of a commit hook. */
struct commit_cursor {
    uint64_t cursor;    /* see struct script_delivery; 0 if it belonged to an earlier process */
    uint32_t name_hash; /* 0 unless the name has SAFETY_HOOK_PREFIX */
    uint64_t last;      /* last delivered index */
};

/* The parts of an entry that the filter of a commit hook can examine. */
struct applied_entry {
    uint32_t machine_hash, command_hash; /* 0 unless it is a command */
    bool is_known;                       /* this host has applied the entry */
    bool took_effect;
};

enum { ELECTION_EVENTS = 4 }; /* see hooks.c */

/* The latest occurrences of one election event in a process. */
struct election_model {
    raft_term term; /* 0 if the event has not occurred */
    uint32_t count; /* occurrences in that term */
    bool applies;   /* the event describes the present */
    struct {
        raft_term term;
        uint32_t count;
    } calls[SAFETY_APPS]; /* calls of each app's generation for the latest term that it has seen */
};

/* The checker's model of one host. */
struct host_model {
    const struct node *node; /* NULL: no process */
    /* As of the last step of this process. */
    enum raft_role role;
    raft_term term;
    raft_index commit_index;
    raft_index last_applied;
    int64_t applied_cluster_time_ms;
    raft_term leader_since; /* term of an election that still needs a completeness check */
    uint64_t updated_peers; /* bitmask of followers whose progress may have changed */

    /* log.c: hashes[i] is the hash of log entries [1, i]. */
    uint64_t *hashes;
    uint32_t *voters; /* voter bitmask in effect after each entry */
    raft_index length;
    size_t capacity;

    /* durable.c: upper bound on the durable state. */
    struct pending_write *writes;
    size_t writes_count, writes_capacity;
    raft_term durable_term;
    raft_id durable_vote;
    raft_index durable_index;
    /* State announced to peers, which must survive restarts. */
    raft_term promised_term;
    raft_index promised_index;
    uint64_t promised_hash; /* prefix hash at promised_index */

    /* promises.c */
    uint64_t recorded_us;  /* duration in the file "promise" after the last completed disk job */
    bool is_recording;     /* the core has requested a write of that file */
    uint64_t requested_us; /* duration that the leader of the current term requests */
    /* The latest promise that the host has granted. It survives restarts. */
    raft_term granted_term;
    uint64_t granted_us;

    /* load.c */
    uint64_t unchecked_events; /* events since the last node_check_requests() */

    /* hooks.c */
    struct applied_entry *applied; /* by log index */
    size_t applied_count, applied_capacity;
    struct commit_cursor *cursors;
    size_t cursors_count, cursors_capacity;
    struct election_model election[ELECTION_EVENTS];
};

/* The data that the cluster has agreed on at one log index. */
struct committed {
    uint64_t hash;         /* prefix hash */
    raft_term term;        /* term in which the commit was first observed */
    uint64_t applied_hash; /* hash of entry, outcome and state; 0 until applied */
    uint64_t state_hash;   /* hash of the resulting state; 0 until applied */
};

/* The latest holder of the observed singleton. */
struct singleton_model {
    uint64_t token;
    uint32_t host;
    uint64_t host_crashes; /* the host's crash count at the time of acquisition */
    uint32_t processes;    /* running programs of the holder, including its cleanup */
    bool needs_cleanup;    /* a work program has started, and no cleanup since */
};

/* A run of exclusive work; see struct script_run. */
struct run_model {
    uint64_t token;
    raft_index write_until; /* commit index when the next run started, or UINT64_MAX */
    uint64_t limit;
    struct slice key;
    uint64_t older; /* next in the work's list of runs that may still write, as in `latest`, or 0 */
};

struct fencing_model {
    struct run_model *runs;
    size_t count, capacity;
    /* The values are positions in runs, plus 1. */
    struct pair_map latest;  /* (hash of the work's name, is leader-only) -> latest run */
    struct pair_map writers; /* (hash of a holder's key or of a command, token) -> run, or 0 */
    raft_index checked;      /* highest index that any node has applied */
};

struct safety {
    uint64_t corrupted_hosts; /* bitmask; see safety_set_corrupted() */
    struct world *world;
    struct timeline *timeline;
    struct safety_options options;
    struct sim_watch watch;
    bool failed;
    struct safety_violation violation;
    struct host_model hosts[SIM_NET_HOSTS_MAX];
    struct pair_map leaders;     /* (term, 0) -> host + 1 */
    struct pair_map votes;       /* (id, term) -> candidate */
    struct pair_map prefixes;    /* (index, term) -> hash of the prefix */
    struct pair_map configs;     /* (prefix hash at a config entry, 0) -> voters */
    struct pair_map commands;    /* sequence_key() or value_key() of log.c -> index */
    struct committed *committed; /* by index */
    raft_index committed_count;  /* [1, committed_count] */
    size_t committed_capacity;
    uint64_t elapsed_us; /* highest cluster time seen on any node */
    /* Minimum amount by which cluster time was ahead of the fastest allowed clock. */
    int64_t min_lead_us;
    uint64_t work_token;         /* highest fencing token used by a leader-only task */
    struct raft_decoded decoded; /* scratch */
    struct raft_status status;   /* scratch */
    struct singleton_model singleton;
    struct fencing_model fencing;
    struct safety_stats stats;
};

static inline struct node_mark_at safety_mark_position(const struct safety *s, uint32_t host)
{
    return (struct node_mark_at){.time_us = world_now_us(s->world), .node = host + 1};
}

static inline struct timeline_at safety_timeline_position(const struct safety *s, uint32_t host)
{
    return (struct timeline_at){.time_us = world_now_us(s->world), .host = host};
}

/* Returns true if safety_set_corrupted() has exempted the host. */
static inline bool safety_is_corrupted(const struct safety *s, uint32_t host)
{
    return (s->corrupted_hosts >> host & 1) != 0;
}

uint64_t safety_hash(uint64_t a, uint64_t b);

/* time.c: checks cluster time after each step. */
void safety_time_check(struct safety *s, uint32_t host);

/* log.c */
/* Rebuilds the host's modeled log from the data that the node has recovered, and checks it. */
void safety_log_started(struct safety *s, uint32_t host);
/* Records a log truncation requested by the Raft core. */
void safety_log_truncated(struct safety *s, uint32_t host, raft_index from);
/* Records newly appended entries and checks the log against other nodes. */
void safety_log_check(struct safety *s, uint32_t host);
void safety_log_applied(struct safety *s, uint32_t host, struct raft_pos pos,
                        const struct entry *entry, enum err outcome, bool duplicate);
/* Replaces the host's modeled log with the committed prefix ending at base. */
void safety_log_replaced(struct safety *s, uint32_t host, struct raft_pos base);
/* Checks a state restored from a snapshot at index last. */
void safety_log_restored(struct safety *s, uint32_t host, raft_index last);
/* Returns true if an operator's skip request covers an entry up to index. Until the skip is
 * applied, nodes may legitimately diverge (node/apply/skip.h). */
bool safety_log_is_disputed(const struct safety *s, raft_index index);
/* Returns the voter bitmask of the latest configuration in the host's log. */
uint32_t safety_log_voters(const struct safety *s, uint32_t host);
/* Returns the prefix hash, which covers the host's entries [1, index]. Returns 0 if index is 0 or
 * past the end. The hash of an entry is never 0. */
uint64_t safety_log_hash(const struct safety *s, uint32_t host, raft_index index);

/* scripts.c */
void safety_scripts_watch(struct sim_watch *watch);

/* hooks.c */
void safety_hooks_started(struct safety *s, uint32_t host);
void safety_hooks_close(struct host_model *h);
void safety_hooks_applied(struct host_model *h, raft_index index, const struct entry *entry,
                          bool took_effect);
void safety_hooks_on_delivery(void *ctx, uint32_t host, const struct script_delivery *delivery);
void safety_hooks_on_event(struct safety *s, uint32_t host, const char *name, raft_term term,
                           struct bytes fields);

/* fencing.c */
void safety_fencing_watch(struct sim_watch *watch);
/* succeeded is false for a command that failed or was a duplicate. */
void safety_fencing_applied(struct safety *s, uint32_t host, raft_index index,
                            const struct entry *entry, bool succeeded);
void safety_fencing_close(struct fencing_model *m);

/* singleton.c */
void safety_singleton_on_event(struct safety *s, uint32_t host, struct bytes fields);
void safety_singleton_on_program(void *ctx, const struct sim_run *run);

/* load.c */
void safety_load_check(struct safety *s, uint32_t host);

/* promises.c */
void safety_promises_started(struct safety *s, uint32_t host);
void safety_promises_stepped(struct safety *s, uint32_t host, const struct raft_event *event,
                             const struct raft_effects *effects);
void safety_promises_job_done(struct safety *s, uint32_t host);
void safety_promises_check_message(struct safety *s, uint32_t host, const struct raft_message *m);

/* durable.c */
/* Checks that the recovered state includes everything that the host has promised. Call it after
 * safety_log_started(). */
void safety_durable_started(struct safety *s, uint32_t host);
/* Records that a durable snapshot has replaced the host's log. */
void safety_durable_replaced(struct safety *s, uint32_t host, raft_index last);
void safety_durable_record_write(struct safety *s, uint32_t host,
                                 const struct raft_effects *effects);
/* Records that disk job number `ordinal` has completed with a sync. */
void safety_durable_synced(struct safety *s, uint32_t host, uint64_t ordinal);
/* Checks that what an outgoing message announces is durable, and records it as promised. */
void safety_durable_check_message(struct safety *s, uint32_t host, const struct raft_message *m);
/* Returns true if the log prefix is durable on a majority of voters. */
bool safety_durable_on_majority(const struct safety *s, uint32_t voters, raft_index index,
                                uint64_t hash);

#endif
