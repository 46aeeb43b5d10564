/* Unreliable frame transport between nodes. Frames are dropped when a link is down or its queue is
 * full, and Raft retransmits as needed. Delivered frames are always intact. */
#ifndef MK_PORT_TRANSPORT_H
#define MK_PORT_TRANSPORT_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"

struct transport_peer {
    uint64_t id;         /* 0 if unknown until the handshake; several peers may have ID 0. */
    const char *name;    /* "n2" */
    const char *address; /* "host:port" */
};

struct transport_error;

struct transport_port {
    void *ctx;
    /* Queues a frame for peer. The transport takes its own reference to the frame. */
    void (*send)(void *ctx, uint64_t peer, struct slice frame);
    /* Queues a frame on a separate low-priority queue. Returns false if the link is down or the
     * queue is full. If NULL, send() is used instead. */
    bool (*send_low_priority)(void *ctx, uint64_t peer, struct slice frame);
    /* Returns true if frames for peer are waiting for bandwidth. Optional. */
    bool (*is_congested)(void *ctx, uint64_t peer);
    /* Queues a small frame ahead of the waiting ones. Required if is_congested is set. */
    void (*send_urgent)(void *ctx, uint64_t peer, struct slice frame);
    /* Replaces the set of peers to maintain connections to. */
    void (*set_peers)(void *ctx, const struct transport_peer *peers, uint32_t peers_count);
    /* Returns the ping round-trip time in µs, or 0 if unknown. Optional. */
    uint64_t (*round_trip_us)(void *ctx, uint64_t peer);
    /* Reports the cause and duration of a link failure. Returns false if the link is up.
     * Optional. */
    bool (*error)(void *ctx, uint64_t peer, struct transport_error *out);
    /* Describes a second process that claims to be peer, or returns NULL if there is none. The
     * string is valid until the next event. Optional. */
    const char *(*duplicate)(void *ctx, uint64_t peer);
    /* Appends a comma-separated list of the hosts from which nodes outside this cluster keep
     * connecting. Optional. */
    void (*list_foreign_hosts)(void *ctx, struct buffer *out);
};

struct transport_error {
    enum err err;       /* ERR_VERSION if the peer uses another protocol version. */
    const char *reason; /* Borrowed; use or copy it immediately. */
    uint64_t duration_us;
};

static inline bool transport_send_low_priority(const struct transport_port *t, uint64_t peer,
                                               struct slice frame)
{
    if (t->send_low_priority != NULL) {
        return t->send_low_priority(t->ctx, peer, frame);
    }
    t->send(t->ctx, peer, frame);
    return true;
}

static inline bool transport_is_congested(const struct transport_port *t, uint64_t peer)
{
    return t->is_congested != NULL && t->is_congested(t->ctx, peer);
}

static inline bool transport_find_error(const struct transport_port *t, uint64_t peer,
                                        struct transport_error *out)
{
    return t->error != NULL && t->error(t->ctx, peer, out);
}

static inline const char *transport_find_duplicate(const struct transport_port *t, uint64_t peer)
{
    return t->duplicate != NULL ? t->duplicate(t->ctx, peer) : NULL;
}

static inline uint64_t transport_round_trip_us(const struct transport_port *t, uint64_t peer)
{
    return t->round_trip_us != NULL ? t->round_trip_us(t->ctx, peer) : 0;
}

#endif
