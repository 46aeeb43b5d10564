#include "script/http/request_lanes.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "script/http/serve.h"

enum {
    RUNNING_MAX = 2048,       /* all running requests, including requests from exempt callers */
    USERS_CAPACITY = 512,     /* running requests that are divided among users (auth/share.h) */
    GUARANTEED_PER_LANE = 16, /* running requests that a lane may have despite both limits */
};

/* A lane exists while it has requests. */
struct request_lane {
    TAILQ_ENTRY(request_lane) link;
    share_id user;
    uint64_t route_id;
    uint32_t running_count;
    TAILQ_HEAD(, served) waiting;
};

void request_lanes_init(struct request_lanes *all)
{
    *all = (struct request_lanes){.shares.capacity = USERS_CAPACITY};
    TAILQ_INIT(&all->list);
}

static struct request_lane *find_or_add_lane(struct request_lanes *all, share_id user,
                                             uint64_t route_id)
{
    struct request_lane *lane;
    TAILQ_FOREACH (lane, &all->list, link) {
        if (lane->user == user && lane->route_id == route_id) {
            return lane;
        }
    }
    lane = NEW(struct request_lane);
    lane->user = user;
    lane->route_id = route_id;
    TAILQ_INIT(&lane->waiting);
    TAILQ_INSERT_TAIL(&all->list, lane, link);
    return lane;
}

/* Counts the request as running, and moves its lane to the end of the list so that the lanes take
 * turns. Returns false if a limit is reached. */
static bool try_start(struct request_lanes *all, struct lane_slot *slot)
{
    struct request_lane *lane = slot->lane;
    bool has_share = all->running_count < RUNNING_MAX &&
                     share_acquire(&all->shares, lane->user, 1, &slot->claim);
    if (!has_share && lane->running_count >= GUARANTEED_PER_LANE) {
        return false;
    }
    lane->running_count++;
    all->running_count++;
    TAILQ_REMOVE(&all->list, lane, link);
    TAILQ_INSERT_TAIL(&all->list, lane, link);
    return true;
}

static void stop_waiting(struct request_lanes *all, struct served *s)
{
    TAILQ_REMOVE(&s->slot.lane->waiting, s, slot.link);
    HASH_DEL(all->waiting, s);
    s->slot.is_waiting = false;
}

bool request_lanes_enter(struct request_lanes *all, struct served *s, uint64_t route_id)
{
    struct request_lane *lane = find_or_add_lane(all, s->user_id, route_id);
    s->slot.lane = lane;
    if (TAILQ_EMPTY(&lane->waiting) && try_start(all, &s->slot)) {
        return true;
    }
    s->slot.is_waiting = true;
    TAILQ_INSERT_TAIL(&lane->waiting, s, slot.link);
    HASH_ADD(hh, all->waiting, id, sizeof s->id, s);
    return false;
}

void request_lanes_leave(struct request_lanes *all, struct served *s)
{
    struct request_lane *lane = s->slot.lane;
    if (lane == NULL) {
        return;
    }
    if (s->slot.is_waiting) {
        stop_waiting(all, s);
    } else {
        lane->running_count--;
        all->running_count--;
        share_release(&s->slot.claim);
    }
    s->slot.lane = NULL;
    if (lane->running_count == 0 && TAILQ_EMPTY(&lane->waiting)) {
        TAILQ_REMOVE(&all->list, lane, link);
        free(lane);
    }
}

struct served *request_lanes_admit(struct request_lanes *all)
{
    struct request_lane *lane;
    TAILQ_FOREACH (lane, &all->list, link) {
        struct served *s = TAILQ_FIRST(&lane->waiting);
        if (s != NULL && try_start(all, &s->slot)) {
            stop_waiting(all, s);
            return s;
        }
    }
    return NULL;
}

struct served *request_lanes_find_waiting(struct request_lanes *all, uint64_t id)
{
    struct served *s;
    HASH_FIND(hh, all->waiting, &id, sizeof id, s);
    return s;
}
