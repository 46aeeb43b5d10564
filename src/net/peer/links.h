/* TCP implementation of transport_port.
 *
 * Every node dials every peer. It sends on outbound connections and receives on inbound ones, so no
 * tie-breaking is needed.
 *
 * A handshake (wire/handshake.h) is followed by length-prefixed frames. Empty frames are pings,
 * which measure round-trip time and detect dead links within dead_after_ms. Low-priority frames
 * have a separate 4 MiB queue that is sent only when the main queue is empty.
 *
 * Callbacks run on the loop thread, never from within send() or set_peers(). */
#ifndef MK_NET_PEER_LINKS_H
#define MK_NET_PEER_LINKS_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "base/log.h"
#include "net/address.h"
#include "net/admission.h"
#include "net/peer/dial_map.h"
#include "net/tls/tls.h"
#include "os/loop.h"
#include "port/transport.h"
#include "wire/exit_proof.h"
#include "wire/handshake.h"

struct links;

struct links_options {
    struct handshake self;
    struct address listen; /* port 0: any */
    /* Shared secret that authenticates TLS peers whose keys are not yet known, for bootstrapping or
     * adding a node. NULL disables this. */
    const char *secret;
    int64_t secret_until_ms;     /* Unix time at which the secret expires; 0: never */
    struct tls *tls;             /* mutual TLS context; NULL: no TLS */
    const struct dial_map *dial; /* address overrides for tests, or NULL */
    uint64_t seed;               /* backoff jitter seed */
    /* Borrowed. The budget for work before authentication; see admission_queue_new(). */
    struct admission *admission;
    /* Zero selects the default shown in brackets. */
    uint32_t frame_bytes_max; /* [16 MiB] a larger frame closes the connection */
    /* [8 MiB] per link, plus a reserve for small frames; excess frames are dropped */
    uint32_t queue_bytes_max;
    uint32_t connections_max;      /* [256] inbound connections */
    uint32_t handshake_timeout_ms; /* [2000] */
    uint32_t ping_after_ms;        /* [500] between pings */
    uint32_t dead_after_ms;        /* [3000] ping timeout */
    uint32_t backoff_min_ms;       /* [10] */
    uint32_t backoff_max_ms;       /* [1000] */
};

struct links_callbacks {
    void *ctx;
    /* Delivers a borrowed frame. sender is the hash of the sending process's incarnation.
     * Returns false to close the connection. */
    bool (*on_frame)(void *ctx, uint64_t peer, const struct raft_incarnation *sender,
                     struct slice frame);
    /* Link state changes. Frames sent while a link is down are dropped. */
    void (*on_up)(void *ctx, uint64_t peer);
    void (*on_down)(void *ctx, uint64_t peer);
    /* Checks that a TLS key belongs to the given member, or to any member if the ID is 0. Required
     * with TLS. Errors: NOT_FOUND if the key belongs to a removed member; DENIED. */
    enum err (*check_key)(void *ctx, uint64_t member, const uint8_t key[HANDSHAKE_KEY_BYTES]);
    /* Authorizes a peer after its protocol version, cluster name and (if outbound) node ID have
     * been checked. If the callback returns an error, the peer is rejected and receives that error.
     * If the callback is NULL, all nodes in the cluster are accepted. */
    enum err (*check_peer)(void *ctx, const struct handshake *peer, struct errmsg *errmsg);
    /* Called each time an authenticated member rejects this node. May be NULL. */
    void (*on_rejected)(void *ctx, enum err verdict);
    /* Updates the local handshake before it is sent. May be NULL. */
    void (*refresh)(void *ctx, struct handshake *self);
    /* Called when an uninitialized node is found at a peer's address. If that node is a member,
     * fills in the bootstrap data and returns true. May be NULL. */
    bool (*on_joiner)(void *ctx, const struct handshake *joiner, struct buffer *bootstrap);
    /* Delivers bootstrap data to this uninitialized node. May be NULL. */
    enum err (*on_join)(void *ctx, struct bytes bootstrap, struct errmsg *errmsg);
    /* Delivers an exit proof from a guardian: the ID of the node that has exited, and the secret of
     * its incarnation. May be NULL. */
    void (*on_exit_proof)(void *ctx, uint64_t dead, const uint8_t revealed[16]);
};

/* Starts listening. Dialing begins with set_peers(). Errors: same as address_listen(). */
enum err links_open(struct loop *loop, const struct links_options *options,
                    const struct links_callbacks *callbacks, const struct log *log,
                    struct links **out, struct errmsg *errmsg);
/* Closes all links without invoking any callbacks. Accepts NULL. */
void links_close(struct links *l);

struct transport_port links_transport(struct links *l);
/* Returns the listen address. */
const struct address *links_address(const struct links *l);

struct links_peer_stats {
    bool up;
    uint64_t round_trip_us; /* smoothed; 0: unknown */
    uint64_t sent_frames, sent_bytes;
    uint64_t received_frames, received_bytes;
    uint64_t dropped_frames; /* link down or queue full */
    uint64_t connects;
    uint32_t queued_bytes;
    enum err rejected; /* latest handshake rejection, or ERR_OK */
};
/* Returns false if the peer is unknown. */
bool links_peer_stats(const struct links *l, uint64_t peer, struct links_peer_stats *out);

#endif
