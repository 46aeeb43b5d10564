/* Limits the HTTP requests whose handlers run at the same time, and queues the others.
 *
 * Each user has one lane per route, whose requests start in their order of arrival. A user may run
 * its share (auth/share.h) of a fixed number of requests. Beyond all limits, every lane may run a
 * few, so a backlog on one route does not block the user's other routes. The listeners limit the
 * length of the queues through the memory budget. */
#ifndef MK_SCRIPT_HTTP_REQUEST_LANES_H
#define MK_SCRIPT_HTTP_REQUEST_LANES_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/queue.h>

#include "auth/share.h"

struct request_lane;
struct served;

struct request_lanes {
    TAILQ_HEAD(, request_lane) list; /* in the order of their next turn */
    struct share_pool shares;
    uint32_t running_count;
    struct served *waiting; /* hash table by ID */
};

/* A request's place in a lane. Zero if it has none. */
struct lane_slot {
    struct request_lane *lane;
    bool is_waiting;
    TAILQ_ENTRY(served) link; /* while waiting */
    struct share_claim claim;
};

void request_lanes_init(struct request_lanes *all);
/* Adds a request to its lane. Returns false if the request must wait. */
bool request_lanes_enter(struct request_lanes *all, struct served *s, uint64_t route_id);
/* Removes a request, waiting or not. Does nothing if it is in no lane. */
void request_lanes_leave(struct request_lanes *all, struct served *s);
/* Admits and returns a waiting request that may now run, or returns NULL. */
struct served *request_lanes_admit(struct request_lanes *all);
/* Returns the waiting request with this ID, or NULL. */
struct served *request_lanes_find_waiting(struct request_lanes *all, uint64_t id);

#endif
