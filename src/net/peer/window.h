/* Delay-based limit on the data in transit on a peer link.
 *
 * A heartbeat cannot overtake data that is already in the kernel or the network, and TCP puts
 * seconds' worth of data there when a link is slow. The sender therefore inserts pings into the
 * stream, treats each reply as an acknowledgment of everything before the ping, and sizes the
 * window so that queuing adds only about 100 ms to the round trip. */
#ifndef MK_NET_PEER_WINDOW_H
#define MK_NET_PEER_WINDOW_H

#include <stdbool.h>
#include <stdint.h>

enum { WINDOW_PINGS_MAX = 16, WINDOW_MIN_BYTES = 16 * 1024 };

struct window_ping {
    uint64_t sent_us;
    uint64_t offset_bytes; /* Bytes sent before the ping. */
    uint64_t flight_bytes; /* Bytes in flight when the ping was sent. */
};

struct link_window {
    uint64_t size_bytes;
    uint64_t sent_bytes, pinged_bytes, acknowledged_bytes; /* Stream offsets. */
    uint64_t base_us; /* Round-trip time without queuing, or UINT64_MAX if unknown. */
    uint64_t used_us; /* Last time that the window was half full, or shrank from disuse. */
    uint32_t pings_count;
    struct window_ping pings[WINDOW_PINGS_MAX]; /* Unanswered pings, oldest first. */
};

void window_init(struct link_window *w);
/* Returns true if another frame or fragment may be sent. Add its size to sent_bytes. */
bool window_is_open(const struct link_window *w);
/* Returns true if enough data has been sent since the last ping to send another. */
bool window_needs_ping(const struct link_window *w);
/* Records a ping. There must be fewer than WINDOW_PINGS_MAX unanswered pings. */
void window_record_ping(struct link_window *w, uint64_t now_us);
/* Records the reply to the oldest ping, which must exist, and returns that ping's send time. */
uint64_t window_record_pong(struct link_window *w, uint64_t now_us);

#endif
