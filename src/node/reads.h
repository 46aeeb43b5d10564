/* Linearizable reads, and reads by lease or of what is here. Private to this folder. */
#ifndef MK_NODE_READS_H
#define MK_NODE_READS_H

#include <sys/queue.h>

#include "base/wheel.h"
#include "node/node.h"
#include "raft/raft.h"
#include "rights/share.h"
#include "state/state.h"

enum read_level { READ_LINEARIZABLE, READ_LEASE, READ_LOCAL };

enum read_kind {
    READ_QUERY,    /* of a machine */
    READ_MACHINES, /* which ones there are */
    READ_CHANGES,  /* of kv: history.h */
    READ_BARRIER,  /* answered with the index once it is applied here */
    READ_INDEX,    /* answered with the index at once */
};

struct read_batch;
TAILQ_HEAD(read_queue, read_batch);

struct pending_read {
    TAILQ_ENTRY(pending_read) link; /* of its batch */
    struct read_batch *batch;
    enum read_kind kind;
    struct slice query; /* [machine, name, args, user, asker] */
    struct wheel_timer deadline;
    struct state_seen
        *seen;        /* NULL unless it awaits a change: then by the query, when it had this */
    uint64_t version; /* as long as the answer has it, there is none. Of changes: where to begin */
    bool awaits_news; /* READ_CHANGES: there need not be any yet */
    bool was_held;    /* since then it is the caller that is late, not this node */
    struct node_caller caller;
    raft_index min_index; /* read_request.index */
    share_id user;
    struct share_claim bytes_claim, future_claim; /* in the pools of struct reads */
    uint64_t users_version; /* node_users_changes() at the last permission check */
    TAILQ_ENTRY(pending_read) review_link;
};

struct reads {
    /* reads.c says what they are. */
    struct read_queue fresh, asked, indexed, starting, ready, held, same;
    struct wheel deadlines;
    uint32_t count;
    uint64_t query_bytes;
    uint64_t next_token;
    uint64_t asked_token; /* the leader was asked for this one and has not answered; 0: none */
    uint64_t ask_us;      /* when fresh ones are looked at again, whatever happens */
    struct share_pool bytes_pool;   /* all reads, weighted by size */
    struct share_pool future_pool;  /* reads that wait for an index beyond the next log entry */
    TAILQ_HEAD(, read_lane) lanes;  /* users with servable reads, in round-robin order */
    TAILQ_HEAD(, pending_read) all; /* least recently reviewed first */
    uint64_t lanes_resume_us;       /* lanes are paused until this time; 0: not paused */
    uint32_t unreviewed;            /* number of reads at the front of all that need a review */
};

struct read_request {
    enum read_kind kind;
    enum read_level level;
    struct bytes query; /* READ_QUERY, READ_CHANGES: write_query() in methods.c */
    raft_index index;   /* it must see this entry, whether there is one yet or not; 0: any */
    bool awaits_change; /* answer when the version in the answer is another than this one: */
    uint64_t version;
    bool awaits_news; /* READ_CHANGES: from version on; wait until there are some */
    uint64_t timeout_us;
    struct node_caller caller;
};
void reads_init(struct node *n);
/* Answer all that wait: the node ends. */
void reads_give_up(struct node *n);
void reads_add(struct node *n, const struct read_request *r);
void reads_round(struct node *n);
void reads_answered(struct node *n, const struct raft_read_result *result);
void reads_leader_changed(struct node *n);
/* The node stops: what waits for entries that are not there yet is given up. */
void reads_give_up_on_news(struct node *n);
/* Serve what has become servable. True if there is more to do at once. */
bool reads_serve(struct node *n);
void reads_tick(struct node *n, uint64_t now_us);
uint64_t reads_deadline(const struct node *n);

#endif
