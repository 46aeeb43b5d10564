/* Checks Raft and node invariants after every simulated event. The first violation stops the
 * simulation.
 *
 * The checker observes nodes through struct sim_watch and keeps an independent model of votes,
 * logs, synced data and commits. Logs are compared by prefix hash, so the cost of a check does not
 * depend on log length.
 *
 *   Election safety: at most one leader per term (§5.2).
 *   Leader append-only: a leader never truncates its log (§5.3).
 *   Log matching: equal index and term imply equal prefixes (§5.3).
 *   Leader completeness: a leader has all entries committed in earlier terms (§5.4).
 *   State machine safety: entry, outcome and state hash agree at each index (§5.4.3).
 *   Snapshots: cover only committed entries and are equivalent to replay (§7).
 *   Monotonicity: term, vote, commit index and applied index never regress.
 *   Durability: state is synced before it is announced, and survives crashes.
 *   Commitment: committed entries are durable on a majority.
 *   Progress: match < next, and match is durable on the follower.
 *   Leases: no two nodes hold the lease simultaneously.
 *   Promises: their duration is on disk before they are granted, and until a later election.
 *   Cluster time: is monotonic in the log and stays within the drift bound.
 *   Deduplication: each command takes effect at most once.
 *   Commit hooks: handle every matching entry or a gap, in order, and once within a process.
 *   Election hooks: run one at a time, in order, and are repeated only for the current events.
 *   Leader-only tasks: never run after tasks of a newer leader have started.
 *   Singletons: a holder's code, processes and cleanup finish before the next holder starts.
 *   Fencing: a fenced write is committed before the next run or holder starts, or it fails.
 *   Locks: no more holders than the smallest of their limits.
 *   Memory: peer, disk, client and script queues are bounded. */
#ifndef MK_SIM_SAFETY_SAFETY_H
#define MK_SIM_SAFETY_SAFETY_H

#include <stdbool.h>
#include <stdint.h>

#include "sim/node_marks.h"
#include "sim/process/process.h"
#include "sim/timeline.h"
#include "sim/world.h"

struct safety;

/* The checker monitors one singleton. That singleton passes its fencing token as the argument to
 * these mock programs. Whenever its code runs, it emits this event with the token as the
 * payload. */
#define SAFETY_SINGLETON_WORK  "singleton-work"
#define SAFETY_SINGLETON_UNDO  "singleton-undo"
#define SAFETY_SINGLETON_EVENT "swarm.held"

/* Node memory limits, with defaults applied. */
struct safety_limits {
    uint64_t pending;
    uint64_t cache_bytes, uncommitted_bytes, window_bytes, append_bytes;
};

struct safety_options {
    uint32_t hosts;
    bool unique_values;             /* no two commands set the same value */
    uint32_t voters;                /* bitmask of initial voters */
    const raft_id *ids;             /* borrowed */
    struct sim_process *const *all; /* borrowed; filled in before the simulation starts */
    bool leases;                    /* check lease exclusivity (requires bounded drift) */
    uint32_t drift_permille;
    bool leader_work; /* also check exclusivity of leader-only tasks */
    struct script_limits script_limits;
    struct safety_limits limits;
    struct node_marks *marks; /* borrowed, may be NULL */
    /* Optional callback that runs after a host sends a vote or acknowledgment, which is a good time
     * to inject a fault. The callback must schedule the fault rather than inject it directly. */
    void (*promised)(void *ctx, uint32_t host);
    void *promised_ctx;
    /* Similar callback for each step of taking, sending or installing a snapshot. */
    void (*in_transfer)(void *ctx, uint32_t host);
    void *in_transfer_ctx;
    /* Optional observers, called after the checker's own sim_watch callbacks. */
    void (*rejected)(void *ctx, uint32_t host, enum err err, const char *errmsg);
    void (*applied)(void *ctx, uint32_t host, struct raft_pos pos, const struct entry *entry,
                    enum err outcome, bool duplicate);
    void *observer_ctx;
};

struct safety *safety_new(struct world *w, struct timeline *timeline,
                          const struct safety_options *options);
/* Accepts NULL. */
void safety_free(struct safety *s);
const struct sim_watch *safety_watch(const struct safety *s);

struct safety_violation {
    uint64_t time_us;
    uint32_t host;
    const char *rule;
    char text[400];
};
/* Returns the first violation, or NULL. */
const struct safety_violation *safety_violation(const struct safety *s);
/* Records a violation and stops the simulation. */
void safety_fail(struct safety *s, uint32_t host, const char *rule, const char *format, ...)
    __attribute__((format(printf, 4, 5)));

/* Discards the durability state and obligations of a host whose disk was wiped. */
void safety_reset_disk(struct safety *s, uint32_t host);

/* Disables lease checks after clocks have exceeded the drift bound. */
void safety_disable_lease_checks(struct safety *s);

/* Returns the highest commit index seen on any node. */
raft_index safety_committed(const struct safety *s);
/* Returns the index at which the command that sets this value was applied, or 0. Simulated clients
 * send ["set", {key =, value =}] with unique values. */
raft_index safety_command_index(const struct safety *s, struct bytes value);

/* A commit hook whose name has this prefix promises to exist in every process of its node, and must
 * miss no entry across restarts either. */
#define SAFETY_HOOK_PREFIX "safety."

/* The apps whose election hooks are checked. They must include SAFETY_ELECTION_HOOKS. */
enum safety_app { SAFETY_LOCAL_APP, SAFETY_DEPLOYED_APP, SAFETY_APPS };

/* Lua code that registers the election hooks and reports their calls to the checker. The arguments
 * are string literals: the number of the app, and a statement that each call runs, which may wait
 * or fail.
 *
 * Events that supersede each other share a condition. `latest` holds the sequence number of the
 * newest event that a call has begun to handle, both overall and for each condition. A new
 * generation of the app reports its first call, because it must handle the current events again. */
#define SAFETY_ELECTION_EVENT "safety.election"
#define SAFETY_ELECTION_HOOKS(app, work)                                                  \
    "local core = require 'moonkeeper.core'\n"                                            \
    "local function report(call) core.emit('" SAFETY_ELECTION_EVENT "', call) end\n"      \
    "local function check(ok, text) if not ok then report { violation = text } end end\n" \
    "local begun, latest, is_busy = {}, { all = 0 }, false\n"                             \
    "local ending = setmetatable({}, { __close = function() is_busy = false end })\n"     \
    "local conditions = { 'term', 'leader', 'leading', 'leading', 'leader' }\n"           \
    "for i, event in ipairs { 'term_change', 'leader_elected', 'leader_ready',\n"         \
    "  'step_down', 'leader_lost' } do\n"                                                 \
    "  core.on(event, function(ev)\n"                                                     \
    "    check(not is_busy, event .. ' overlaps another call')\n"                         \
    "    local condition = conditions[i]\n"                                               \
    "    if begun[ev.seq] then\n"                                                         \
    "      check(latest[condition] == ev.seq, event .. ' is repeated too late')\n"        \
    "    else\n"                                                                          \
    "      check(ev.seq > latest.all, event .. ' is out of order')\n"                     \
    "      if latest.all == 0 then report { app = " app ", has_started = true } end\n"    \
    "      latest.all, latest[condition] = math.max(latest.all, ev.seq), ev.seq\n"        \
    "    end\n"                                                                           \
    "    begun[ev.seq], is_busy = true, true\n"                                           \
    "    local _ <close> = ending\n"                                                      \
    "    " work "\n"                                                                      \
    "    report { app = " app ", event = i - 1, term = ev.term }\n"                       \
    "  end)\n"                                                                            \
    "end\n"
/* Returns true if the app's hooks on the host have received the election events that apply now. */
bool safety_knows_election(const struct safety *s, uint32_t host, enum safety_app app);

/* Exempts the hosts in a bitmask from the checks of their state, which a test has modified. */
void safety_set_corrupted(struct safety *s, uint64_t hosts);

struct safety_stats {
    uint64_t steps;
    uint64_t elections;
    uint64_t restarts;
    uint64_t applied;
    uint64_t snapshots; /* snapshots taken */
    uint64_t installs;
    raft_term term_max;
    uint64_t commits_delivered; /* delivered to hooks */
    uint64_t gaps_reported;
    uint64_t leader_slices; /* time slices of leader-only tasks */
    uint64_t singleton_holders;
    uint64_t ends[SIM_ENDS];      /* process exits, by enum sim_end */
    uint64_t rejected[ERR_COUNT]; /* failed starts, by error */
    uint64_t received[RAFT_MESSAGE_COUNT];
    uint64_t exit_proofs;
    uint64_t duplicates; /* deduplicated commands */
    uint64_t configs;    /* committed membership entries */
    uint64_t restored;   /* restored states checked against replay */
};
const struct safety_stats *safety_stats(const struct safety *s);

#endif
