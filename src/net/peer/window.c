#include "net/peer/window.h"

#include <string.h>

#include "base/assert.h"
#include "base/min.h"

enum {
    QUEUE_DELAY_US = 100000, /* Acceptable queuing delay, in addition to half of the baseline. */
    PINGS_PER_WINDOW = 4,
    UNUSED_US = 400000, /* An unused window shrinks, because the bandwidth may have changed. */
};

void window_init(struct link_window *w)
{
    *w = (struct link_window){.size_bytes = WINDOW_MIN_BYTES, .base_us = UINT64_MAX};
}

bool window_is_open(const struct link_window *w)
{
    return w->sent_bytes - w->acknowledged_bytes < w->size_bytes;
}

bool window_needs_ping(const struct link_window *w)
{
    return w->sent_bytes - w->pinged_bytes >= w->size_bytes / PINGS_PER_WINDOW &&
           w->pings_count < WINDOW_PINGS_MAX;
}

void window_record_ping(struct link_window *w, uint64_t now_us)
{
    ASSERT(w->pings_count < WINDOW_PINGS_MAX);
    w->pinged_bytes = w->sent_bytes;
    w->pings[w->pings_count++] =
        (struct window_ping){.sent_us = now_us,
                             .offset_bytes = w->sent_bytes,
                             .flight_bytes = w->sent_bytes - w->acknowledged_bytes};
}

/* Tracks the minimum round-trip time. If the window is already at its minimum, shrinking it cannot
 * reduce the delay any further, so even a longer time becomes the new baseline. */
static void update_base(struct link_window *w, uint64_t took_us)
{
    if (took_us < w->base_us || w->size_bytes == WINDOW_MIN_BYTES) {
        w->base_us = took_us;
    }
}

/* Scales the window toward the acceptable delay, by at most half of its size per round trip. */
static uint64_t compute_size(const struct link_window *w, uint64_t flight_bytes, uint64_t took_us)
{
    uint64_t acceptable_us = w->base_us + w->base_us / 2 + QUEUE_DELAY_US;
    /* The amount that would have taken acceptable_us at the same rate. took_us can be 0. */
    uint64_t ideal_bytes = flight_bytes * acceptable_us / (took_us + 1);
    if (took_us < acceptable_us) {
        return max_u64(w->size_bytes, min_u64(ideal_bytes, flight_bytes + flight_bytes / 2));
    }
    return min_u64(w->size_bytes, max_u64(ideal_bytes, flight_bytes / 2));
}

uint64_t window_record_pong(struct link_window *w, uint64_t now_us)
{
    ASSERT(w->pings_count > 0);
    const struct window_ping ping = w->pings[0];
    const uint64_t took_us = now_us - ping.sent_us;
    w->pings_count--;
    memmove(w->pings, w->pings + 1, w->pings_count * sizeof ping);
    w->acknowledged_bytes = ping.offset_bytes;
    update_base(w, took_us);
    /* A round trip with little data in flight says nothing about the capacity of the link. */
    if (ping.flight_bytes >= w->size_bytes / 2) {
        w->size_bytes = compute_size(w, min_u64(ping.flight_bytes, w->size_bytes), took_us);
        w->used_us = now_us;
    } else if (now_us - w->used_us >= UNUSED_US) {
        w->size_bytes /= 2;
        w->used_us = now_us;
    }
    w->size_bytes = max_u64(w->size_bytes, WINDOW_MIN_BYTES);
    return ping.sent_us;
}
