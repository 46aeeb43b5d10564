/* A small deterministic simulator for the Raft core. The network drops, duplicates, delays and
 * reorders messages, disks lose unsynced writes, and clocks drift. Raft's safety properties are
 * checked after every step.
 *
 * src/sim simulates complete nodes. */
#ifndef MK_TESTS_RAFT_WORLD_H
#define MK_TESTS_RAFT_WORLD_H

#include <stdbool.h>
#include <stdint.h>

#include "base/rng.h"
#include "raft/raft.h"

enum { WORLD_NODES_MAX = 7, WORLD_TERMS_MAX = 4096 };

/* A log entry with a unique ID, which distinguishes entries with the same index and term. */
struct item {
    struct raft_entry entry;
    uint64_t id;
    raft_term committed_in;      /* term in which the entry was committed */
    struct raft_members members; /* configuration entries only */
};

/* Log items [1, count]. Compacted items are retained for comparison. */
struct items {
    struct item *at;
    uint64_t count;
    uint64_t capacity;
};

struct disk {
    raft_term term;
    raft_id vote;
    struct items log;
    struct raft_pos snapshot;
    struct raft_members snapshot_members;
};

/* A disk job. Jobs complete in order. */
struct disk_work {
    enum { WORK_WRITE, WORK_CHUNK, WORK_INSTALL } kind;
    uint64_t due_us;
    uint64_t write_seq;
    bool hard_state;
    raft_term term;
    raft_id vote;
    raft_index truncate_from;
    raft_index lo, hi;
    struct item *items;
    struct raft_pos last; /* last entry of the write or snapshot */
    uint64_t offset_bytes;
    struct raft_members members;
};

struct stream {
    struct raft_pos last; /* index 0: none */
    uint64_t offset_bytes;
};

struct world_node {
    raft_id id;
    bool up;
    bool member_ever;
    struct raft *core;
    uint64_t life; /* incarnation number */
    uint64_t clock_permille;
    struct items log;
    struct disk disk;
    struct disk_work *work;
    uint32_t work_count;
    uint32_t work_capacity;
    uint64_t disk_free_us;
    struct raft_promise promise;
    raft_index commit_index;
    struct stream streams[WORLD_NODES_MAX + 1];
};

struct packet {
    uint64_t due_us;
    uint64_t order;
    struct raft_message message;
    struct raft_entry *entries;
    struct item *items;
    struct raft_members *configs;
    uint32_t configs_count;
    uint64_t sender_life;
};

struct read_check {
    uint64_t token;
    raft_index at_least;
};

/* Fault probabilities, per message or per round of actions. */
struct world_faults {
    double loss;
    double duplicate;
    double slow;    /* Delay a message by a factor of up to 100. */
    double cut;     /* Toggle a directed link. */
    double isolate; /* Isolate or reconnect a node. */
    double swap;    /* Isolate the leader and reconnect all other nodes. */
    double crash;
    double stall;    /* Stall a disk. */
    double campaign; /* Start a spurious election. */
    double transfer;
    double change; /* Change the membership. */
    double compact;
};

struct world {
    uint64_t seed;
    bool trace; /* Print every step to stderr. */
    struct rng rng;
    uint64_t now_us;
    uint32_t nodes_count;
    struct world_node nodes[WORLD_NODES_MAX + 1]; /* by id, from 1 */
    struct raft_options options;
    struct raft_members initial;
    struct world_faults faults;
    bool cut[WORLD_NODES_MAX + 1][WORLD_NODES_MAX + 1];
    struct packet *packets;
    uint32_t packets_count;
    uint32_t packets_capacity;
    uint64_t next_order;
    uint64_t next_id;
    uint64_t next_token;
    struct read_check *reads;
    uint32_t reads_count;
    uint32_t reads_capacity;

    /* Global history, against which each node is checked. */
    struct items committed;
    raft_id leader_of[WORLD_TERMS_MAX];
    uint64_t hash; /* hash of all messages and commits */
    uint64_t steps;
    uint64_t elections;
    uint64_t installs;
};

/* Creates a cluster whose size, options and fault rates are derived from the seed. */
struct world *world_new(uint64_t seed);
void world_free(struct world *w);
/* Runs random client actions and faults for duration_us. */
void world_chaos(struct world *w, uint64_t duration_us);
/* Clears all faults. Returns false unless all members commit a new entry within limit_us. */
bool world_settle(struct world *w, uint64_t limit_us);

#endif
