/* Simulated clients. Each client gets or sets one register (a kv key) at a time and retries on
 * another node after a timeout. Replies are checked against these rules:
 *
 *   - An acknowledged set was applied exactly once and is never lost.
 *   - A set is ordered after all operations that completed before it started.
 *   - A get never returns a value older than one set or read before it started.
 *
 * With log order as the witness, these rules imply linearizability. The history is also recorded
 * for the black-box checker (checker/linearizability.h). */
#ifndef MK_SIM_SIM_CLIENT_H
#define MK_SIM_SIM_CLIENT_H

#include <stdbool.h>
#include <stdint.h>

#include "checker/history.h"
#include "sim/process/process.h"
#include "sim/safety/safety.h"
#include "sim/world.h"

struct sim_clients_options {
    uint32_t clients;
    uint32_t registers;
    struct sim_span pause;   /* delay between a client's operations */
    struct sim_span timeout; /* time before retrying on another node */
    double gets;             /* fraction of operations that are gets */
    double lease_gets;       /* fraction of gets that use lease reads */
    double local_gets;       /* fraction of possibly stale local reads, for testing the checkers */
    bool skip_order_check;   /* do not check replies against log order */
    double keyed;            /* fraction of sets that have an idempotency key and are retried */
    uint32_t attempts_max;
    uint32_t value_bytes; /* padding of values */
};

struct sim_clients;

struct sim_clients *sim_clients_new(struct world *w, struct safety *safety,
                                    struct sim_process *const *hosts, uint32_t hosts_count,
                                    const struct sim_clients_options *options);
/* Accepts NULL. Free the processes first, because freeing them delivers final replies. */
void sim_clients_free(struct sim_clients *all);
/* Starts or resumes issuing operations. */
void sim_clients_start(struct sim_clients *all);
/* Stops issuing new operations. */
void sim_clients_stop(struct sim_clients *all);

struct sim_clients_stats {
    uint64_t sets_done, gets_done, unknown, attempts;
};
const struct sim_clients_stats *sim_clients_stats(const struct sim_clients *all);
/* Returns the borrowed operation history, timestamped in microseconds of simulation time. */
const struct history *sim_clients_history(const struct sim_clients *all);

#endif
