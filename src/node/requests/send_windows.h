/* Limits the work that one user has on its way through the log. Private to src/node.
 *
 * The log is applied in order, so a command waits for all commands that were sent before it. Each
 * user therefore has a window, and its further commands wait on this node until earlier ones
 * complete. A backlog then delays only its owner. Commands of one user keep their order.
 *
 * A command's weight is its size, unless a small command can take long to apply. A full window
 * of kv commands takes less than a second to apply. */
#ifndef MK_NODE_REQUESTS_SEND_WINDOWS_H
#define MK_NODE_REQUESTS_SEND_WINDOWS_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/queue.h>

#include "auth/share.h"

struct pending;
struct send_window;
TAILQ_HEAD(send_windows, send_window);

/* A command's place in a window. Zero for commands that are exempt. */
struct window_slot {
    struct send_window *window;
    uint64_t weight;
    bool is_waiting; /* The command has no sequence number and is on no other list. */
};

/* Returns the weight of a command. request is its content, and bytes its encoded size. */
uint64_t send_window_weigh(const struct machine_request *request, uint64_t bytes);

/* Adds a command to its user's window. Returns false if the command must wait. */
bool send_window_enter(struct send_windows *all, share_id user, uint64_t weight, struct pending *x);
/* Removes a command, waiting or not. Does nothing if it is in no window. */
void send_window_leave(struct send_windows *all, struct pending *x);
/* Returns true if commands are waiting for the window of this command. */
bool send_window_has_backlog(const struct pending *x);
/* Admits and returns a waiting command that now fits, or returns NULL. */
struct pending *send_windows_admit(struct send_windows *all);
/* Returns any waiting command, or NULL. */
struct pending *send_windows_find_waiting(const struct send_windows *all);

#endif
