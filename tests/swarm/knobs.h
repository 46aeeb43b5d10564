/* Coverage counters for swarm options and outcomes, used to detect options and faults that have no
 * effect. */
#ifndef MK_SWARM_KNOBS_H
#define MK_SWARM_KNOBS_H

#include <stdint.h>

#include "swarm/faults.h"

/* clang-format off */
#define SWARM_KNOB_TABLE(X)                                                                        \
    /* Options: 1 if enabled in the run. */                                                        \
    X(NODES_1, "1 node")                                                                           \
    X(NODES_2, "2 nodes")                                                                          \
    X(NODES_3, "3 nodes")                                                                          \
    X(NODES_4, "4 nodes")                                                                          \
    X(NODES_5, "5 nodes")                                                                          \
    X(NODES_6, "6 nodes")                                                                          \
    X(NODES_7, "7 nodes")                                                                          \
    X(SPARES, "spare hosts")                                                         \
    X(DATAGRAMS, "frames reordered")                                                     \
    X(CONNECTIONS, "frames in order")                                                              \
    X(CLOCKS_WITHIN, "clocks within the drift bound")                                              \
    X(CLOCKS_BEYOND, "clocks beyond the drift bound")                                              \
    X(PREVOTE_OFF, "without pre-vote")                                                             \
    X(CHECK_QUORUM_OFF, "without check-quorum")                                                    \
    X(FAST_FAILOVER_OFF, "without fast failover")                                                  \
    X(SCRIPTS, "scripts on every node")                                                            \
    X(DEPLOYMENTS, "deployments")                                                                  \
    X(EVENT_HISTORY, "event history")                                                              \
    /* Outcomes: number of occurrences. */                                                                   \
    X(FRAMES_LOST, "frames lost")                                                                  \
    X(FRAMES_DOUBLED, "frames duplicated")                                                            \
    X(FRAMES_LATE, "frames delayed")                                                                  \
    X(CONNECTIONS_BROKEN, "connections broken")                                                    \
    X(ELECTIONS, "elections")                                                                      \
    X(TIMEOUT_NOW, "leadership transfers (TimeoutNow)")                                          \
    X(EXIT_PROOFS, "exit proofs received")                                                 \
    X(CONFIGS, "configurations committed")                                                         \
    X(COMPACTIONS, "logs compacted")                                                               \
    X(INSTALLS, "snapshots installed from a leader")                                               \
    X(RESTORED, "restored states checked against replay")                             \
    X(EXITS_CRASH, "exits: process crash")                                                           \
    X(EXITS_GUARDIAN, "exits: guardian crash")                                                    \
    X(EXITS_HOST, "exits: host crash")                                                                     \
    X(EXITS_STOPPED, "exits: graceful shutdown")                                                          \
    X(EXITS_FAILED, "exits: fatal node error")                                                       \
    X(DISK_FAILED, "operations failed with EIO")                                                   \
    X(DISK_NO_SPACE, "writes failed with ENOSPC")                                                  \
    X(DAMAGE_DURING_REPAIR, "damage during a repair")                                              \
    X(REPAIRS, "repairs that were checked by a restart")                                           \
    X(REFUSED_CORRUPT, "failed starts: corruption")                                                  \
    X(REFUSED_OTHER, "failed starts: disk error or full disk")                                    \
    X(DUPLICATES, "duplicate commands detected")                                      \
    X(SETS, "sets acknowledged")                                                                   \
    X(GETS, "gets completed")                                                                       \
    X(UNKNOWN, "operations with unknown outcome")                                                  \
    X(RETRIES, "client retries")                                                        \
    X(COMMITS_DELIVERED, "commits delivered to hooks")                                                       \
    X(GAPS_DELIVERED, "gaps reported to hooks")                                                             \
    X(CHANGES_DELIVERED, "changes delivered to a subscription")                                    \
    X(KEYS_EXPIRED, "keys that expired") \
    X(SUBSCRIPTION_GAPS, "gaps reported to a subscription")                                        \
    X(SINGLETON_HOLDERS, "singleton holders")                                                      \
    X(VERSIONS_ACCEPTED, "deployed versions accepted")                                             \
    X(VERSIONS_FAILED, "deployed versions rolled back")                                            \
    X(TASKS_FINISHED, "tasks finished")                                                            \
    X(KEYS_PASSED, "concurrency keys passed on")                                                   \
    X(TASKS_POSTPONED, "tasks postponed")                                                          \
    X(TASKS_GIVEN_UP, "tasks ended by their fail_code")                                            \
    X(RUNS_PAUSED, "cron runs dropped by a pause")                                                 \
    X(RUNS_CANCELED, "cron runs canceled")                                                         \
    X(ORDERS_CONFIRMED, "worker orders carried out")                                               \
    X(RUNS_REQUESTED, "cron runs requested")                                                       \
    X(APPS_DRAINED, "drains completed by cron or tasks")                                           \
    X(ALERTS, "notifications received")                                                            \
    X(LEADER_SLICES, "slices of leader-only work")
/* clang-format on */

enum swarm_knob {
#define X(name, text) SWARM_##name,
    SWARM_KNOB_TABLE(X)
#undef X
        SWARM_OWN_KNOBS,
    /* Add an enum fault value to get the injection counter for that fault. */
    SWARM_FAULTS = SWARM_OWN_KNOBS,
    SWARM_KNOBS = SWARM_OWN_KNOBS + FAULT_COUNT
};

const char *swarm_knob_text(unsigned knob);

#endif
