/* Limits the work that is on its way through the log. Private to src/node.
 *
 * The log is applied in order, so a command waits for all commands that were sent before it. A
 * backlog is therefore kept on this node, where other commands can pass it. Two limits apply:
 *
 *   - Each user has a window, and its further commands wait until earlier ones complete. A backlog
 *     then delays only its owner. A command's weight in the window is its size, unless a small
 *     command can take long to apply. A full window of kv commands takes less than a second to
 *     apply. Callers that are exempt from per-user limits share a window that is never full.
 *   - All windows together send only as many bytes as the cluster has recently completed in half a
 *     second, so the log stays short on a slow link or disk. The windows take turns.
 *
 * Commands of one user keep their order, except that lease renewals have a window of their own, to
 * which the second limit does not apply. The renewals of scripts do not share it with any client. */
#ifndef MK_NODE_REQUESTS_SEND_WINDOWS_H
#define MK_NODE_REQUESTS_SEND_WINDOWS_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/queue.h>

#include "auth/share.h"

struct pending;
struct send_window;

struct send_windows {
    TAILQ_HEAD(, send_window) list; /* in the order of their next turn */
    uint32_t waiting_count;
    uint64_t sent_bytes, limit_bytes; /* of the admitted commands, without renewals */
    uint64_t completed_bytes;         /* cumulative */
    uint64_t completed_us;            /* time of the latest completion */
};

/* A command's place in a window. Zero for a retry that has joined its original. */
struct window_slot {
    struct send_window *window;
    uint64_t weight, bytes;
    uint64_t admitted_us, completed_bytes; /* the time and send_windows' counter at admission */
    bool is_waiting; /* The command has no sequence number and is on no other list. */
};

void send_windows_init(struct send_windows *all);

/* Adds a command to its user's window. request is its content; it may be NULL for an exempt user.
 * Returns false if the command must wait. */
bool send_window_enter(struct send_windows *all, share_id user,
                       const struct machine_request *request, struct pending *x, uint64_t now_us);
/* Removes a command, waiting or not. Does nothing if it is in no window. */
void send_window_leave(struct send_windows *all, struct pending *x, uint64_t now_us);
/* Returns true if a sent command must keep its place after its caller has given up. */
bool send_window_must_retain(const struct send_windows *all, const struct pending *x);
/* Admits and returns a waiting command that now fits, or returns NULL. */
struct pending *send_windows_admit(struct send_windows *all, uint64_t now_us);
/* Returns any waiting command, or NULL. */
struct pending *send_windows_find_waiting(const struct send_windows *all);

#endif
