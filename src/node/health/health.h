/* The health of a node. Private to src/node.
 *
 *   health.c    computes the list of problems
 *   progress.c  measures how long the disk, the log and the script thread have been stalled
 *   links.c     exchanges reports with the peers to test both directions of each link
 *   clocks.c    compares the clocks in those reports
 *   machines.c  reports migrations of state machines
 *   promises.c  reports the waits and failures that concern promises
 *   monitor.c   takes the samples and announces changes
 *
 * Durations advance by one interval per sample instead of following the clock, so a pause of this
 * process is not mistaken for a failure of its disk or its peers. */
#ifndef MK_NODE_HEALTH_HEALTH_H
#define MK_NODE_HEALTH_HEALTH_H

#include "base/majority_clock.h"
#include "raft/raft.h"
#include "wire/problem.h"

struct node;
struct peer_link;

enum { HEALTH_CLOCK_SKEW_MS_MAX = 10000 }; /* Largest tolerated offset from a peer's clock. */

/* Measures how long an activity has made no progress. */
struct stall {
    bool waiting;      /* Work was pending at the last sample. */
    uint64_t position; /* Measure of progress. A change restarts the duration. */
    uint64_t duration_us;
};

struct peer_health {
    bool heard;      /* A frame has arrived since the last sample. */
    bool was_heard;  /* A frame has arrived since the start of this process. */
    bool is_unheard; /* Since the last sample, the peer has reported that it receives no frames. */
    uint64_t inbound_silence_us; /* Time without a frame from the peer. */
    /* How long the peer has been reporting that it receives no frames. */
    uint64_t outbound_silence_us;
    char outdated_release[16]; /* The peer's release if it is too old, or empty. */
    /* Contents of the peer's last report. */
    bool has_report;
    bool disk_failing;
    raft_index commit_index;
    double clock_offset_ms;  /* The peer's wall clock minus this node's. */
    int64_t clock_origin_ms; /* See base/majority_clock.h. */
};

/* The manual promises that a restarted node has every change that it had applied for 5 s. After the
 * last write, it takes two probes to sync the watermark. */
enum { HEALTH_WATERMARK_INTERVAL_US = 2250000 };

struct health {
    uint64_t sample_us;    /* Time of the next sample. */
    uint64_t samples;      /* Number of samples taken. */
    uint64_t watermark_us; /* Time of the next check for an outdated watermark. */
    struct stall write;    /* A queued write has not completed. */
    struct stall probe;    /* store_probe() has not completed. */
    struct stall commit;   /* The entry at `position` has not been committed. */
    struct stall apply;    /* The committed entry at `position` has not been applied. */
    struct stall scripts;  /* One run of the script host has not returned. */
    struct stall election; /* No leader is known. */
    struct majority_clock majority_clock;
    struct clock_dispute clock_dispute;
    int64_t earliest_origin_ms; /* Earliest origin of a voter's clock; see majority_clock.h. */
    raft_term led_term;         /* Latest term in which this node has led. */
    uint64_t dispute_limit_us;  /* End of the period after an election that can have a dispute. */
    struct problems problems;   /* Result of the last sample. */
};

/* ---- health.c ---- */

/* Writes the reply of the "health" method. */
void health_write(struct node *n, bool with_problems, struct buffer *out);

/* ---- progress.c ---- */

/* Updates the stalls in struct health, and periodically starts a probe of the disk. */
void health_sample_progress(struct node *n);
/* Starts an additional probe if the watermark is outdated and the periodic probe is too late, which
 * it is only with a long heartbeat interval. */
void health_advance_watermark(struct node *n, uint64_t now_us);
/* Returns how long a write or a probe has made no progress. */
uint64_t health_disk_stall_us(const struct node *n);
/* Returns true if the disk is stalled or unwritable. */
bool health_is_disk_failing(const struct node *n);
/* Explains why the node has stopped following the log, or returns NULL if it has not. */
const char *health_stale_reason(struct node *n);
void health_check_disk(struct node *n, struct problems *out);
void health_check_log(struct node *n, struct problems *out);
void health_check_scripts(struct node *n, struct problems *out);

/* ---- links.c ---- */

/* Updates the time for which each link has been silent, and sends a report to each peer. */
void health_sample_links(struct node *n);
/* Sends a report at once, so that a peer can check its clock before it becomes the leader. */
void health_link_up(struct node *n, raft_id peer);
/* Asks a peer for its release, and reports it if a rolling upgrade has skipped a series. */
void health_request_release(struct node *n, raft_id peer);
/* Records that a frame of any kind has arrived from a peer. */
void health_on_frame(struct node *n, raft_id from);
/* Handles a "health" notification. */
void health_on_report(struct node *n, raft_id from, struct bytes params);
/* Returns true if the node has a working link to the leader or, as the leader, to a quorum. */
bool health_has_leader(struct node *n);
/* Returns how long this node has been out of contact with a majority of the voters. */
uint64_t health_majority_silence_us(struct node *n);
void health_check_links(struct node *n, struct problems *out);
void health_check_foreign_peers(struct node *n, struct problems *out);
void health_check_quorum(struct node *n, struct problems *out);

/* ---- clocks.c ---- */

/* Derives majority_clock and clock_dispute from the last reports of the other voters. */
void health_compare_clocks(struct node *n);
/* Compares the clocks at once if this node has just been elected. */
void health_round(struct node *n);
void health_check_clock(struct node *n, struct problems *out);

/* ---- machines.c ---- */

void health_check_machines(struct node *n, struct problems *out);

/* ---- promises.c ---- */

void health_check_promises(struct node *n, struct problems *out);
/* Logs an unusual quiet period. With a long heartbeat interval, the first sample is minutes away. */
void health_log_vote_delay(struct node *n);

/* ---- monitor.c ---- */

void health_start(struct node *n);
void health_tick(struct node *n, uint64_t now_us);
uint64_t health_deadline(const struct node *n);

#endif
