/* Leader-side timers that wake state machines and periodically persist cluster time. Private to
 * src/node. */
#ifndef MK_NODE_APPLY_MACHINE_TIMERS_H
#define MK_NODE_APPLY_MACHINE_TIMERS_H

#include "base/log_limit.h"
#include "machine/machine.h"
#include "raft/raft.h"

struct node;

/* Wake-up time requested by a state machine. */
struct wake {
    char machine[MACHINE_NAME_BYTES_MAX + 1];
    uint64_t version; /* Version of the state machine, if `failed` is set. */
    uint64_t due_us;
    bool failed; /* wake() failed and is not retried before due_us. */
};

/* Rate limit for a state machine's wake commands, which consume CPU time on every node. */
struct wake_throttle {
    char machine[MACHINE_NAME_BYTES_MAX + 1];
    uint64_t until_us;    /* Earliest time of the next wake-up. */
    uint64_t proposed_us; /* Time at which the last wake command was proposed. */
    uint32_t wakes;       /* Consecutive wake-ups at the maximum rate. */
};

struct machine_timers {
    struct wake *list;
    size_t count, capacity;
    raft_term term;          /* Term of the last poll. */
    raft_index polled_index; /* last_applied at the last poll. */
    bool was_clock_disputed; /* At the last poll. */
    uint64_t earliest_us;    /* Earliest due_us in the list, or UINT64_MAX. */
    uint64_t record_us;      /* Next time to persist cluster time, or UINT64_MAX. */
    /* One per state machine woken since this node became leader. */
    struct wake_throttle *throttles;
    size_t throttles_count;
    struct log_limit rejected; /* Limits the warnings about rejected wake commands. */
};

void machine_timers_init(struct node *n);
void machine_timers_close(struct node *n);
/* On the leader, polls all state machines for their wake-up times if these may have changed. */
void machine_timers_round(struct node *n);
/* On the leader, appends the cluster time to the log if something can expire. Otherwise, a restart
 * of a majority would resume from the time of the last entry. Returns the entry's index, or 0. */
raft_index machine_timers_record_time(struct node *n);
void machine_timers_tick(struct node *n, uint64_t now_us);
/* Updates the rate limit after a wake command is applied. */
void machine_timers_applied(struct node *n, const struct machine_command *command, enum err err,
                            const struct errmsg *errmsg);
uint64_t machine_timers_deadline(const struct node *n);

#endif
