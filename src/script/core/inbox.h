/* Script host inbox. Other threads enqueue events, replies and requests (script/inbox_post.c), and
 * the host drains them at the start of each run. A single mutex protects all fields. */
#ifndef MK_SCRIPT_CORE_INBOX_H
#define MK_SCRIPT_CORE_INBOX_H

#include <pthread.h>
#include <stdbool.h>
#include <sys/queue.h>

#include "script/apps/reload.h"
#include "script/hooks/commit_filter.h"
#include "script/script.h"

/* Limit on the payloads of the calls in the inbox, and on the events in each hook's queue. */
enum { MESSAGES_BYTES_MAX = 8 << 20 };
/* Limit on the entries for commit hooks, applied separately to the inbox and to the feed. */
enum { COMMITS_BYTES_MAX = 16 << 20 };

struct event_item {
    struct script_event *event;
    STAILQ_ENTRY(event_item) link;
};
STAILQ_HEAD(event_items, event_item);

struct reply_item {
    uint64_t id;
    enum err err;
    char *message;
    struct slice result;
    STAILQ_ENTRY(reply_item) link;
};
STAILQ_HEAD(reply_items, reply_item);

/* A growing array, which holds a reference to each entry. */
struct commit_list {
    struct script_commit *items;
    size_t count, capacity;
};

struct eval;
STAILQ_HEAD(eval_items, eval);

struct handler_call;
STAILQ_HEAD(call_items, handler_call);
struct served;
STAILQ_HEAD(served_items, served);

/* A client event on a streaming response. */
struct stream_event {
    uint64_t request;
    enum { STREAM_READ, STREAM_SENT, STREAM_HALF_CLOSED, STREAM_DISCONNECTED } kind;
    size_t bytes; /* number of bytes read, or size of the messages sent */
    STAILQ_ENTRY(stream_event) link;
    char message[];
};
STAILQ_HEAD(stream_events, stream_event);

/* Notifications without a queue. Each is posted by the script_host function of the corresponding
 * name, such as script_host_end_leader_work(). */
enum inbox_flag {
    INBOX_VIEW = 1, /* `view` has changed */
    INBOX_END_LEADER_WORK = 2,
    INBOX_RESUME_LEADER_WORK = 4,
    INBOX_SHUTDOWN = 8,
    INBOX_DEPLOYMENTS = 16,
    INBOX_HURRY_LEADER_WORK = 32,
};

struct inbox {
    pthread_mutex_t lock;
    void (*wake)(void *ctx);
    void *ctx;
    bool woken; /* wake() was called since the last inbox_drain() */

    unsigned flags; /* pending enum inbox_flag bits */
    struct script_view view;
    uint64_t shutdown_deadline_us;

    struct reply_items replies;
    struct event_items events;
    uint32_t events_count;
    uint32_t events_max;
    uint64_t events_dropped;
    struct eval_items evals;
    struct reload_items reloads;
    /* Calls from other nodes, and the number and size of their payloads. */
    struct call_items calls;
    uint32_t messages_count;
    size_t messages_bytes;
    struct served_items served; /* HTTP requests */
    uint64_t served_ids;        /* last ID assigned to an HTTP request */
    struct stream_events streams;

    struct commit_list commits;
    uint32_t commits_max;
    size_t commits_bytes;
    uint64_t commits_last;         /* last entry that the node has reported */
    uint64_t commits_floor;        /* last entry that may be missing although a filter accepts it */
    struct commit_filters filters; /* union of the filters of all commit hooks */
};

void inbox_init(struct inbox *box, const struct script_options *options);
/* Frees the queued replies, events, commits and stream events. The modules that own evaluations,
 * reloads, calls and HTTP requests must have removed theirs. */
void inbox_close(struct inbox *box);

/* Items drained from the inbox. The caller owns the lists. */
struct inbox_batch {
    unsigned flags;
    uint64_t shutdown_deadline_us;
    struct reply_items replies;
    struct event_items events;
    struct commit_list commits;
    uint64_t commits_last, commits_floor; /* see struct inbox */
    struct eval_items evals;
    struct reload_items reloads;
    struct call_items calls;
    struct served_items served;
    struct stream_events streams;
    uint64_t events_dropped; /* cumulative */
};
/* Moves all queued items to out. Updates view if INBOX_VIEW is set. */
void inbox_drain(struct inbox *box, struct script_view *view, struct inbox_batch *out);

/* Copies the latest view to out. */
void inbox_view(struct inbox *box, struct script_view *out);

/* Reports the number of queued events and commits. */
void inbox_counts(struct inbox *box, uint64_t *events, uint64_t *commits);

/* Replaces the filters. Returns commits_last. */
uint64_t inbox_set_filters(struct inbox *box, const struct commit_filters *filters);

#endif
