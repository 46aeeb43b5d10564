/* Limits the work that is on its way through the log. Private to src/node.
 *
 * The log is applied in order, so a command waits for all commands that were sent before it. A
 * backlog is therefore kept on this node, where other commands can pass it. Two limits apply:
 *
 *   - Each user has a window, and its further commands wait until earlier ones complete. A backlog
 *     then delays only its owner. An app counts as a user. A command's weight in the window is
 *     its size, unless a small command can take long to apply. A window holds at most 64 of those.
 *     It reaches that number gradually during a backlog, and only if they turn out to be cheap.
 *     Callers that are exempt from per-user limits share a window that is never full.
 *   - All windows together send only as many bytes as the cluster has recently completed in half a
 *     second, so the log stays short on a slow link or disk. The windows take turns.
 *
 * Commands of one user keep their order, except that lease renewals have a separate window, to
 * which the second limit does not apply. The renewals of scripts do not share it with any client. */
#ifndef MK_NODE_REQUESTS_SEND_WINDOWS_H
#define MK_NODE_REQUESTS_SEND_WINDOWS_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/queue.h>

#include "auth/share.h"

struct machine_request;
struct pending;
TAILQ_HEAD(pending_list, pending);

/* A window exists while it has pending commands. */
struct send_window {
    TAILQ_ENTRY(send_window) link;
    share_id user;
    bool is_for_renewals;
    bool is_for_internal_renewals;    /* those of scripts; implies is_for_renewals */
    uint64_t sent_weight, sent_bytes; /* totals of the admitted commands */
    uint32_t sent_count;
    struct pending_list waiting;
};

enum { SEND_COSTS_COUNT = 1024 };

struct send_cost {
    uint64_t instructions; /* moving average; 0: unknown */
    uint64_t updated_us;
};

struct send_windows {
    TAILQ_HEAD(, send_window) list; /* in the order of their next turn */
    uint32_t waiting_count;
    uint64_t sent_bytes, limit_bytes; /* size and limit of admitted commands, except renewals */
    uint64_t completed_bytes;         /* cumulative */
    uint64_t completed_us;            /* time of the latest completion */
    /* Indexed by a hash of the user, the state machine and the command. Element 0 is not used. */
    struct send_cost costs[SEND_COSTS_COUNT];
};

/* A command's place in a window. Zero for a retry that has joined its original. */
struct window_slot {
    struct send_window *window;
    uint64_t weight;     /* counts toward the limit of its window */
    uint64_t bytes;      /* counts toward the limit of all windows; 0 for a renewal */
    uint32_t position;   /* send_window.sent_count just after the admission */
    uint32_t cost_index; /* in send_windows.costs, or 0 if the cost is proportional to the size */
    uint64_t admitted_us, completed_bytes; /* the time and send_windows' counter at admission */
    bool is_waiting; /* The command has no sequence number and is on no other list. */
};

void send_windows_init(struct send_windows *all);

/* Adds a command to its user's window. request is its content, or NULL for an entry of another
 * kind. Returns false if the command must wait. */
bool send_window_enter(struct send_windows *all, share_id user,
                       const struct machine_request *request, struct pending *x, uint64_t now_us);
/* Returns the expected instructions of an exempt user's command. request may be NULL. */
uint64_t send_windows_estimate(const struct send_windows *all,
                               const struct machine_request *request);
/* Updates the estimate for a command that has been applied. */
void send_window_record_cost(struct send_windows *all, const struct pending *x,
                             uint64_t instructions, uint64_t now_us);
/* Discards the estimates, because a state machine has changed. */
void send_windows_forget_costs(struct send_windows *all);
/* Removes a command, waiting or not. Does nothing if it is in no window. */
void send_window_leave(struct send_windows *all, struct pending *x, uint64_t now_us);
/* Returns true if a sent command must keep its place after its caller has given up. */
bool send_window_must_retain(const struct send_windows *all, const struct pending *x);
/* Admits and returns a waiting command that now fits, or returns NULL. */
struct pending *send_windows_admit(struct send_windows *all, uint64_t now_us);
/* Returns any waiting command, or NULL. */
struct pending *send_windows_find_waiting(const struct send_windows *all);

#endif
