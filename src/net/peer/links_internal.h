/* Definitions shared by the files that implement links.h. */
#ifndef MK_NET_PEER_LINKS_INTERNAL_H
#define MK_NET_PEER_LINKS_INTERNAL_H

#include <sys/queue.h>

#include <event2/event.h>

#include "base/log_limit.h"
#include "base/rng.h"
#include "net/listener.h"
#include "net/peer/foreign_hosts.h"
#include "net/peer/frames.h"
#include "net/peer/links.h"
#include "net/peer/window.h"
#include "net/resolver.h"

/* ---- authentication (link_auth.c) ---- */

enum { ANY_MEMBER = 0 }; /* for link_auth_check_key() */
enum link_side { LINK_DIALER, LINK_ACCEPTOR };
enum link_proof { LINK_PROOF_ABSENT, LINK_PROOF_INVALID, LINK_PROOF_VALID };

/* Starts TLS with an input limit, which the caller removes once the peer is authenticated. */
void link_auth_start_tls(const struct links *l, struct stream *s, enum tls_role role);
/* Checks the key from a completed TLS handshake. Errors: same as links_callbacks.check_key. */
enum err link_auth_check_key(const struct links *l, const struct stream *s, uint64_t member);
/* Returns true if this node has a bootstrap secret that has not expired. */
bool link_auth_has_secret(const struct links *l);
/* Queues a proof of the bootstrap secret. The proof is all zeros if this node has no secret. */
void link_auth_queue_proof(const struct links *l, const struct stream *s, enum link_side sender,
                           struct frame_queue *queue);
/* Returns LINK_PROOF_ABSENT if the frame is of another type. */
enum link_proof link_auth_check_proof(const struct links *l, const struct stream *s,
                                      enum link_side sender, struct bytes frame);
/* Sets peer->key to the hash of the TLS key, or to zeros without TLS. */
void link_auth_copy_key(const struct stream *s, struct handshake *peer);

/* ---- outbound connections -------------------------------------------------------------------- */

enum link_out_state {
    LINK_WAITING,        /* backoff */
    LINK_RESOLVING,      /* DNS */
    LINK_CONNECTING,     /* TCP */
    LINK_TLS,            /* TLS */
    LINK_AUTHENTICATING, /* Proof sent; waiting for the peer's proof. */
    LINK_HANDSHAKE,      /* Peer authenticated and hello sent; waiting for the reply. */
    LINK_UP,
};

struct dial_back {
    struct raft_incarnation verified; /* Process that last answered at the registered address. */
    /* Another process that connected while the verified process was running. */
    struct raft_incarnation duplicate;
    struct errmsg report; /* Describes the latest rejection of the duplicate. */
    uint64_t report_until_us;
};

struct link_rescue {
    struct socket_address address; /* Address at which the link was last up. */
    bool is_active;
    uint64_t started_us;
    uint64_t round_trip_us; /* Round-trip time before the outage. */
    struct loop_timer *timer;
    struct event *attempt; /* Waits for the socket that is connecting; NULL if there is none. */
};

struct link_out {
    TAILQ_ENTRY(link_out) entry;
    TAILQ_ENTRY(link_out) dirty_entry;
    struct links *links;
    uint64_t peer; /* 0 if a new node, whose ID is not yet known, is expected at the address */
    char *name;
    char *address;

    enum link_out_state state;
    bool removed;  /* dropped; freed at the end of the round */
    bool dirty;    /* on links->dirty: has frames to write in this round */
    bool reported; /* the last callback was on_up(), not on_down() */
    bool blocked;  /* waiting for the socket to become writable */
    struct stream stream;
    struct event *readable;
    struct event *writable;
    struct resolver *resolver;
    struct address_list candidates; /* Resolved addresses for the current series of attempts. */
    struct loop_timer *timer;       /* backoff, handshake timeout or ping, depending on state */
    struct frame_reader reader;
    struct frame_queue queue;        /* frames that are urgent or fit in the send window */
    struct frame_queue backlog;      /* waiting for the window */
    struct frame_queue low_priority; /* sent only when the backlog is empty */
    struct link_window window;
    uint32_t backoff_us;    /* upper bound of the next delay; 0 selects backoff_min_ms */
    uint64_t down_since_us; /* start of the current outage, or 0 */
    struct errmsg error;    /* latest failure */
    enum err err;           /* its code */
    bool outage_logged;
    uint64_t up_us; /* time at which the link last came up */
    struct log_limit warnings;
    uint64_t redial_us; /* When to reconnect to the new address; 0 if the address is unchanged. */
    struct dial_back dial_back;
    struct link_rescue rescue;
    struct links_peer_stats stats;
};

/* Returns true if the member's address has changed, and the link is still up at the former one. */
static inline bool link_out_is_moving(const struct link_out *o)
{
    return o->redial_us != 0;
}

struct link_out *link_out_new(struct links *l, const struct transport_peer *peer);
/* Closes the link. Safe in callbacks, because memory remains valid until link_out_free(). */
void link_out_drop(struct link_out *o);
void link_out_free(struct link_out *o);
/* Reconnects to a new address: after a grace period if the link is up, and otherwise at once. */
void link_out_set_address(struct link_out *o, const char *address);
/* Ends the backoff of a waiting link, unless the peer would reject this node again. */
void link_out_retry_now(struct link_out *o);
/* Dials or pings the peer's address to find out which process is listening there. */
void link_out_probe(struct link_out *o);
/* Queues a frame, or drops it if the link is down or full. An urgent frame overtakes the
 * backlog. */
void link_out_send(struct link_out *o, struct slice frame, bool urgent);
/* Returns false if the frame was dropped. */
bool link_out_send_low_priority(struct link_out *o, struct slice frame);
/* Writes queued frames at the end of a round. */
void link_out_flush(struct link_out *o);
/* Abandons the current connection or attempt, and starts the handshake on a connected socket. */
void link_out_replace_take(struct link_out *o, int fd);

/* ---- recovery from a network outage (link_rescue.c) ---- */

void link_rescue_init(struct link_out *o);
/* Starts to look for the end of an outage, unless that has begun. The link must be up. */
void link_rescue_start(struct link_out *o);
void link_rescue_stop(struct link_out *o);
void link_rescue_close(struct link_out *o);

/* ---- inbound connections --------------------------------------------------------------------- */

/* States only advance. Each has its own frame handler, and only LINK_IN_UP delivers frames. */
enum link_in_state {
    LINK_IN_ACCEPTED,       /* Waiting for the first byte, which shows whether the peer uses TLS. */
    LINK_IN_AUTHENTICATING, /* TLS handshake and first frame. */
    LINK_IN_HANDSHAKE,      /* Authenticated; waiting for the hello. */
    LINK_IN_JOINING,        /* This node has no cluster; waiting for the join data. */
    LINK_IN_VERIFYING,      /* Hello answered; not read until the dial-back succeeds. */
    LINK_IN_UP,             /* Admitted as the member that `peer` describes. */
};

struct link_in {
    TAILQ_ENTRY(link_in) entry;
    struct links *links;
    struct stream stream;
    struct socket_address source;
    enum link_in_state state;
    struct applicant applicant; /* until the peer is authenticated */
    bool closed;                /* freed at the end of the round */
    struct handshake peer;
    struct event *readable;
    struct event *writable;   /* for queued pongs */
    struct loop_timer *timer; /* handshake timeout, then idle timeout */
    struct frame_reader reader;
    struct frame_queue queue;
    uint64_t received_us; /* time of the latest read, or of the admission */
};

/* Takes ownership of an accepted socket. May evict an unauthenticated connection, even this one. */
void link_in_new(struct links *l, int fd, const struct socket_address *source);
/* Idempotent. Safe in callbacks, because memory remains valid until link_in_free(). */
void link_in_close(struct link_in *i);
void link_in_free(struct link_in *i);
extern const struct admission_callbacks link_in_admission_callbacks;
/* Starts delivering frames, and closes the peer's previous connection. */
void link_in_admit(struct link_in *i);

/* ---- duplicate detection (dial_back.c) ---- */

/* Returns true if this node dials the member that the peer claims to be, and the peer is not the
 * process that last answered at that member's address. */
bool dial_back_is_required(const struct link_in *i);
/* Adjusts the result of links_check_peer() for a hello. While the member is running as another
 * process, returns CONFLICT for a confirmed duplicate, and OK for an unconfirmed one even if its
 * log is outdated. The caller must then hold the connection for verification. */
enum err dial_back_judge(const struct link_in *i, enum err verdict, struct errmsg *errmsg);
/* Records the process that completed the outbound handshake, and admits its held connection. */
void dial_back_connected(struct link_out *o, const struct raft_incarnation *incarnation);
/* Handles a ping reply by closing the connections that were already on hold when the ping was
 * sent. */
void dial_back_ping_replied(struct link_out *o, uint64_t sent_us);
/* Describes a recently rejected duplicate, or returns NULL. Borrowed until the next event. */
const char *dial_back_report(const struct link_out *o);

/* ---- link set -------------------------------------------------------------------------------- */

/* Reactivates the read event if TLS has buffered data, which epoll cannot report. */
static inline void links_rearm_read(const struct stream *s, struct event *readable)
{
    if (stream_has_more(s)) {
        event_active(readable, EV_READ, 0);
    }
}
/* Returns the current local handshake. */
const struct handshake *links_self(struct links *l);

struct links {
    struct loop *loop;
    struct clock_port clock;
    struct links_options options;
    struct links_callbacks callbacks;
    const struct log *log;
    struct rng rng;
    struct listener *listener;
    TAILQ_HEAD(, link_out) outbound;
    TAILQ_HEAD(, link_out) dirty;
    TAILQ_HEAD(, link_out) removed;
    TAILQ_HEAD(, link_in) inbound;
    TAILQ_HEAD(, link_in) closed;
    uint32_t inbound_count;
    struct admission_queue *applicants;
    struct foreign_hosts foreign_hosts;
    struct log_limit warnings; /* rate limit for inbound connection warnings */
    struct log_limit denials;  /* separate, so that other warnings cannot hide a refused key */
    uint8_t scratch[FRAME_SCRATCH_BYTES];
};

/* Returns the outbound link to a peer, or NULL. */
struct link_out *links_find(const struct links *l, uint64_t peer);
uint64_t links_now_us(const struct links *l);
/* Creates an event that takes priority over client events. The caller adds and frees it. */
struct event *links_event(struct links *l, int fd, short what, event_callback_fn cb, void *ctx);
/* Validates a peer's handshake, for both directions. */
enum err links_check_peer(struct links *l, const struct handshake *peer, struct errmsg *errmsg);

#endif
