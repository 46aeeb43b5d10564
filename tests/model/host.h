/* One host of the model: the real Raft core, and a small substitute for the node around it. The
 * substitute executes the core's effects on a disk, a guardian's page and a list of sent packets.
 * */
#ifndef MK_TESTS_MODEL_HOST_H
#define MK_TESTS_MODEL_HOST_H

#include "bounds.h"
#include "raft/raft.h"

enum {
    ELECTION_TIMEOUT_US = 1000000, /* Also the duration of a promise. */
    DRIFT_PERMILLE = 100,
    WRITES_MAX = 8,
    SENT_MAX = 32,
};

/* A log entry. It has no padding, so memcmp() compares it. */
struct log_entry {
    uint8_t term;
    uint8_t voters; /* Mask of the voters in a configuration entry, or else 0. */
    uint16_t tick;  /* Real time of its creation. */
    uint32_t cluster_time_us;
};

struct entries {
    uint64_t count;
    struct log_entry at[LOG_MAX]; /* The unused elements are zero. */
};

struct disk {
    raft_term term;
    raft_id vote;
    struct entries log;
};

/* A Raft message, or the exit proof of the process message.from. */
struct packet {
    bool is_exit_proof;
    struct raft_message message;
    uint64_t process; /* The sender's host.process, if the core reads it from this packet. */
    struct entries entries;
};

/* What one action has produced, apart from the host's new state. */
struct output {
    uint32_t sent_count;
    struct packet sent[SENT_MAX];
    /* Results of ReadIndex reads. A token is the argument of ACTION_READ. */
    uint32_t reads_count;
    struct raft_read_result reads[SENT_MAX];
    struct buffer *narration; /* If not NULL, receives the core's events and effects as text. */
};

struct host {
    raft_id id;
    uint64_t process;    /* Number of starts, which identifies the incarnation. */
    uint64_t tick;       /* Real time. */
    uint64_t now_us;     /* Local clock. */
    uint64_t timeout_us; /* Election timeout of the running process. */
    /* Local time until which work that has started under the leader lease may still run, or 0. */
    uint64_t working_until_us;
    /* The guardian's page. */
    struct raft_promise promise;
    uint64_t quiet_until_us;

    /* The promise record. */
    uint64_t recorded_us;
    uint64_t recording_us; /* Pending write, or 0. */

    struct disk disk;
    uint32_t pending_count;
    struct disk pending[WRITES_MAX]; /* Contents of the disk after each pending write. */
    struct raft *core;
};

/* Starts a node with an empty disk. */
void host_init(struct host *h, raft_id id);
void host_close(struct host *h);
/* Replaces the process. After a reboot, the page is empty and the clock starts again. */
void host_restart(struct host *h, bool is_reboot);
/* Runs the core for one event and executes its effects, like node_turn(). `entries` are those of a
 * received append, or NULL. Returns false if the core has refused a request. */
bool host_turn(struct host *h, struct raft_event event, const struct entries *entries,
               struct output *out);
/* Adds a zeroed packet to the output, and returns it. */
struct packet *output_add_packet(struct output *out);

struct raft_options host_options(const struct host *h);
/* Returns the log, including the entries that are not yet durable. */
const struct entries *host_log(const struct host *h);
/* Returns the mask of the voters in a configuration, and the reverse. */
uint8_t members_to_mask(const struct raft_members *members);
struct raft_members members_from_mask(uint32_t voters);

/* Fails the search, because it has exceeded an array of the model. */
void require_room(bool has_room);

#endif
