#include "node/requests/send_windows.h"

#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "base/alloc.h"
#include "base/min.h"
#include "machine/machine.h"
#include "node/requests/proposals.h"
#include "wire/reader.h"
#include "wire/view.h"

enum {
    WINDOW_BYTES = 2 << 20,
    COMMAND_OVERHEAD_BYTES = 256, /* in a weight */
    ENTRY_OVERHEAD_BYTES = 48,    /* on the wire */
    /* Minimum weight of a command whose cost does not follow from its size. Such a command may turn
     * out to use its whole instruction limit. */
    UNPREDICTABLE_WEIGHT = WINDOW_BYTES / 64,
    /* An instruction weighs as much as a byte. An estimate is kept so high that a window admits at
     * most this multiple of the commands that it has recently held. */
    GROWTH_FACTOR = 4,
    COST_LIFETIME_US = 1000000, /* An estimate expires if it is not updated for this long. */
    /* The limit for all windows, and the time in which that amount should complete. */
    LIMIT_BYTES_MIN = 256 << 10,
    LIMIT_BYTES_MAX = 4 << 20,
    DELAY_US = 500000,
    /* A window may send this much regardless of that limit, so a user without a backlog does not
     * wait for its turn. */
    GUARANTEED_BYTES = 16 << 10,
};

void send_windows_init(struct send_windows *all)
{
    *all = (struct send_windows){.limit_bytes = LIMIT_BYTES_MIN};
    TAILQ_INIT(&all->list);
}

/* Returns true if the time to apply a command is proportional to its size. */
static bool has_predictable_cost(const struct machine_request *q)
{
    if (!bytes_is(q->machine, "kv")) {
        return false;
    }
    if (bytes_is(q->name, "set")) {
        return view_get(q->args, "keep_value").size == 0; /* That option copies the old value. */
    }
    return bytes_is(q->name, "add") || bytes_is(q->name, "create") || bytes_is(q->name, "delete") ||
           bytes_is(q->name, "lease_grant") || bytes_is(q->name, "lease_keep");
}

/* Returns the index of a command's estimate in send_windows.costs, or 0 if it is weighed by its
 * size. Exempt users have the lower half of the table, so that no other user can raise their
 * estimates. */
static uint32_t get_cost_index(share_id user, const struct machine_request *q)
{
    enum { HALF = SEND_COSTS_COUNT / 2 };
    if (q == NULL) {
        return 0;
    }
    const bool is_weighed_by_size =
        user == SHARE_EXEMPT ? bytes_is(q->machine, "kv") : has_predictable_cost(q);
    if (is_weighed_by_size) {
        return 0;
    }
    const uint64_t seed = XXH3_64bits_withSeed(q->machine.data, q->machine.size, user);
    const uint64_t hash = XXH3_64bits_withSeed(q->name.data, q->name.size, seed);
    return (uint32_t)(1 + hash % (HALF - 1)) + (user == SHARE_EXEMPT ? 0 : HALF);
}

/* An unknown command counts as expensive, so that a burst of a faulty one does not enter the log. */
static uint64_t get_cost(const struct send_windows *all, uint32_t index, uint64_t now_us)
{
    const struct send_cost *cost = &all->costs[index];
    const bool is_known = cost->instructions != 0 && now_us - cost->updated_us < COST_LIFETIME_US;
    return is_known ? cost->instructions : MACHINES_INSTRUCTIONS_MAX_DEFAULT;
}

uint64_t send_windows_estimate(const struct send_windows *all,
                               const struct machine_request *request)
{
    return all->costs[get_cost_index(SHARE_EXEMPT, request)].instructions;
}

void send_window_record_cost(struct send_windows *all, const struct pending *x,
                             uint64_t instructions, uint64_t now_us)
{
    const struct window_slot *slot = &x->slot;
    if (slot->cost_index == 0) {
        return;
    }
    struct send_cost *cost = &all->costs[slot->cost_index];
    /* The size already accounts for the instructions that store large arguments. */
    uint64_t observed = instructions - min_u64(instructions, x->content.size / 2);
    /* The estimate of an ordinary user is cautious: it starts from the maximum, and has a lower
     * bound that follows from GROWTH_FACTOR. The estimate of an exempt user is not, because a high
     * estimate gets its commands rejected instead of delayed. */
    if (slot->window->user != SHARE_EXEMPT) {
        cost->instructions = get_cost(all, slot->cost_index, now_us);
        observed = max_u64(observed, WINDOW_BYTES / GROWTH_FACTOR / slot->position);
    }
    /* The estimate is a moving average in which the latest command counts for one eighth. */
    *cost = (struct send_cost){.instructions = (7 * cost->instructions + observed) / 8,
                               .updated_us = now_us};
}

void send_windows_forget_costs(struct send_windows *all)
{
    memset(all->costs, 0, sizeof all->costs);
}

/* A client's combined renewal counts as one command for each of its leases. */
static uint64_t count_commands(const struct machine_request *q, const struct pending *x)
{
    if (q == NULL || x->is_internal || !bytes_is(q->name, "lease_keep")) {
        return 1;
    }
    /* Lua also accepts a map with the keys 1 to n as a list. */
    struct reader r = reader_of(view_get(q->args, "ids"));
    return max_u64(1, reader_peek(&r) == WIRE_MAP ? read_map(&r) : read_array(&r));
}

/* Returns the weight of a command without its estimate, which can change while the command waits. */
static uint64_t weigh(share_id user, uint32_t cost_index, const struct machine_request *q,
                      const struct pending *x)
{
    if (user == SHARE_EXEMPT && !x->is_renewal) {
        return 0;
    }
    /* The installation of a state machine fills the window. It may run a migration, which costs as
     * much as 30 commands each time that it fails. */
    if (x->kind == ENTRY_MACHINE) {
        return WINDOW_BYTES;
    }
    uint64_t weight = x->content.size + count_commands(q, x) * COMMAND_OVERHEAD_BYTES;
    return cost_index == 0 ? weight : max_u64(weight, UNPREDICTABLE_WEIGHT);
}

static struct send_window *find_or_add_window(struct send_windows *all, share_id user,
                                              const struct pending *x)
{
    const bool is_internal_renewal = x->is_renewal && x->is_internal;
    struct send_window *w;
    TAILQ_FOREACH (w, &all->list, link) {
        if (w->user == user && w->is_for_renewals == x->is_renewal &&
            w->is_for_internal_renewals == is_internal_renewal) {
            return w;
        }
    }
    w = NEW(struct send_window);
    w->user = user;
    w->is_for_renewals = x->is_renewal;
    w->is_for_internal_renewals = is_internal_renewal;
    TAILQ_INIT(&w->waiting);
    TAILQ_INSERT_TAIL(&all->list, w, link);
    return w;
}

/* Both limits may be overshot by one command, so that a command of any size is eventually sent. */
static bool can_send(const struct send_windows *all, const struct window_slot *slot)
{
    const struct send_window *w = slot->window;
    return w->sent_weight < WINDOW_BYTES &&
           (all->sent_bytes < all->limit_bytes || w->sent_bytes + slot->bytes <= GUARANTEED_BYTES);
}

/* Counts a command as sent in its window and in the total of all windows. */
static void admit(struct send_windows *all, struct window_slot *slot, uint64_t now_us)
{
    struct send_window *w = slot->window;
    if (w->user != SHARE_EXEMPT && slot->cost_index != 0) {
        slot->weight = max_u64(slot->weight, get_cost(all, slot->cost_index, now_us));
    }
    slot->position = ++w->sent_count;
    slot->admitted_us = now_us;
    slot->completed_bytes = all->completed_bytes;
    w->sent_weight += slot->weight;
    w->sent_bytes += slot->bytes;
    all->sent_bytes += slot->bytes;
    /* The window has had its turn. */
    TAILQ_REMOVE(&all->list, w, link);
    TAILQ_INSERT_TAIL(&all->list, w, link);
}

bool send_window_enter(struct send_windows *all, share_id user,
                       const struct machine_request *request, struct pending *x, uint64_t now_us)
{
    if (all->sent_bytes == 0 && now_us - all->completed_us > DELAY_US) {
        all->limit_bytes = LIMIT_BYTES_MIN; /* The last measurement may no longer be valid. */
    }
    struct send_window *w = find_or_add_window(all, user, x);
    const uint32_t cost_index = get_cost_index(user, request);
    x->slot =
        (struct window_slot){.window = w,
                             .cost_index = cost_index,
                             .weight = weigh(user, cost_index, request, x),
                             .bytes = x->is_renewal ? 0 : x->content.size + ENTRY_OVERHEAD_BYTES};
    x->slot.is_waiting = !TAILQ_EMPTY(&w->waiting) || !can_send(all, &x->slot);
    if (x->slot.is_waiting) {
        TAILQ_INSERT_TAIL(&w->waiting, x, link);
        all->waiting_count++;
    } else {
        admit(all, &x->slot, now_us);
    }
    return !x->slot.is_waiting;
}

/* Counts a completed command, and sets the limit to the bytes that would complete in DELAY_US at
 * the rate that was observed while the command was in the log.
 *
 * A command that took at most DELAY_US shows only that the cluster is at least that fast, so it
 * never lowers the limit. The extrapolation at most doubles the observed bytes, because a link can
 * pass a short burst faster than it can sustain. */
static void update_limit(struct send_windows *all, const struct window_slot *slot, uint64_t now_us)
{
    all->completed_bytes += slot->bytes;
    all->completed_us = now_us;
    const uint64_t bytes = all->completed_bytes - slot->completed_bytes;
    const uint64_t elapsed_us = now_us - slot->admitted_us;
    uint64_t limit_bytes = bytes * DELAY_US / max_u64(elapsed_us, DELAY_US / 2);
    if (elapsed_us <= DELAY_US) {
        limit_bytes = max_u64(limit_bytes, all->limit_bytes);
    }
    all->limit_bytes = min_u64(max_u64(limit_bytes, LIMIT_BYTES_MIN), LIMIT_BYTES_MAX);
}

void send_window_leave(struct send_windows *all, struct pending *x, uint64_t now_us)
{
    struct send_window *w = x->slot.window;
    if (w == NULL) {
        return;
    }
    if (x->slot.is_waiting) {
        TAILQ_REMOVE(&w->waiting, x, link);
        all->waiting_count--;
    } else {
        w->sent_count--;
        w->sent_weight -= x->slot.weight;
        w->sent_bytes -= x->slot.bytes;
        all->sent_bytes -= x->slot.bytes;
        if (!w->is_for_renewals) {
            update_limit(all, &x->slot, now_us);
        }
    }
    x->slot = (struct window_slot){0};
    if (w->sent_count == 0 && TAILQ_EMPTY(&w->waiting)) {
        TAILQ_REMOVE(&all->list, w, link);
        free(w);
    }
}

bool send_window_must_retain(const struct send_windows *all, const struct pending *x)
{
    const struct send_window *w = x->slot.window;
    if (w == NULL) {
        return false;
    }
    if (w->user != SHARE_EXEMPT) {
        return true;
    }
    /* The commands of exempt users are retained only while they help to fill the common limit. */
    return !w->is_for_renewals && all->sent_bytes >= all->limit_bytes;
}

struct pending *send_windows_admit(struct send_windows *all, uint64_t now_us)
{
    if (all->waiting_count == 0) {
        return NULL;
    }
    struct send_window *w;
    TAILQ_FOREACH (w, &all->list, link) {
        struct pending *x = TAILQ_FIRST(&w->waiting);
        if (x != NULL && can_send(all, &x->slot)) {
            TAILQ_REMOVE(&w->waiting, x, link);
            all->waiting_count--;
            x->slot.is_waiting = false;
            admit(all, &x->slot, now_us);
            return x;
        }
    }
    return NULL;
}

struct pending *send_windows_find_waiting(const struct send_windows *all)
{
    const struct send_window *w;
    TAILQ_FOREACH (w, &all->list, link) {
        if (!TAILQ_EMPTY(&w->waiting)) {
            return TAILQ_FIRST(&w->waiting);
        }
    }
    return NULL;
}
