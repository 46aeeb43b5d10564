/* Inside the links: what links.c (the set of peers), link_out.c (a connection that we dialled) and
 * link_in.c (one that we accepted) know of each other. */
#ifndef MK_NET_LINKS_INTERNAL_H
#define MK_NET_LINKS_INTERNAL_H

#include <sys/queue.h>

#include <event2/event.h>

#include "base/log_limit.h"
#include "base/rng.h"
#include "net/frames.h"
#include "net/links.h"
#include "net/listener.h"
#include "net/resolver.h"

/* ---- authentication (link_auth.c) ---- */

enum link_side { LINK_DIALER, LINK_ACCEPTOR };
enum link_proof { LINK_PROOF_ABSENT, LINK_PROOF_INVALID, LINK_PROOF_VALID };

/* Starts TLS with an input limit, which the caller removes once the peer is authenticated. */
void link_auth_start_tls(const struct links *l, struct stream *s, enum tls_role role);
/* Checks the key from a completed TLS handshake. Errors: as links_callbacks.check_key. */
enum err link_auth_check_key(const struct links *l, const struct stream *s, uint64_t member);
/* Queues a proof of the bootstrap secret. The proof is all zeros if this node has no secret. */
void link_auth_queue_proof(const struct links *l, const struct stream *s, enum link_side sender,
                           struct frame_queue *queue);
/* Returns LINK_PROOF_ABSENT if the frame is of another type. */
enum link_proof link_auth_check_proof(const struct links *l, const struct stream *s,
                                      enum link_side sender, struct bytes frame);
/* Sets peer->key to the hash of the TLS key, or to zeros without TLS. */
void link_auth_copy_key(const struct stream *s, struct handshake *peer);

/* ---- a connection that we dialled: frames go out on it ---- */

enum link_out_state {
    LINK_WAITING,        /* for the timer: back-off, or 0 to dial at once */
    LINK_RESOLVING,      /* the host's name */
    LINK_CONNECTING,     /* TCP */
    LINK_SECURING,       /* TLS */
    LINK_AUTHENTICATING, /* Proof sent; waiting for the peer's proof. */
    LINK_GREETING,       /* Peer authenticated and hello sent; waiting for the answer. */
    LINK_UP,
};

struct dial_back {
    struct raft_incarnation verified;  /* Process that last answered at the registered address. */
    struct raft_incarnation duplicate; /* Process that connected while that one was alive. */
    struct why report;
    uint64_t report_until_us;
};

struct link_out {
    TAILQ_ENTRY(link_out) entry;
    TAILQ_ENTRY(link_out) dirty_entry;
    struct links *links;
    uint64_t peer; /* 0: the answer is to tell it */
    char *name;
    char *address;

    enum link_out_state state;
    bool gone;     /* no peer any more; freed at the end of the round */
    bool dirty;    /* on links->dirty: has frames to write in this round */
    bool reported; /* on_up() was called, and on_down() not since */
    bool blocked;  /* waits for the descriptor to take more */
    struct stream stream;
    struct event *readable;
    struct event *writable;
    struct resolver *resolver;
    struct address_list candidates; /* Resolved addresses for the current series of attempts. */
    struct loop_timer *timer; /* back-off, handshake timeout, pings: never two of them at a time */
    struct frame_reader reader;
    struct frame_queue queue;
    struct frame_queue behind; /* gives way to queue */
    uint32_t backoff_us;
    uint64_t missed_us; /* since when it is dialled in vain; 0: it is not */
    struct why trouble; /* the last reason */
    bool told_missed;
    uint64_t up_us;
    uint64_t ping_us; /* when the ping that is under way was sent; 0: none */
    struct log_limit complaints;
    uint64_t redial_us; /* When to leave the previous address; 0: the address is current. */
    struct dial_back dial_back;
    struct links_peer_stats stats;
};

struct link_out *link_out_new(struct links *l, const struct transport_peer *peer);
/* Close it, from wherever; the memory stays until link_out_free(). */
void link_out_drop(struct link_out *o);
void link_out_free(struct link_out *o);
/* hurry: connect at once, since the peer has just connected to us. */
void link_out_set_address(struct link_out *o, const char *address);
void link_out_hurry(struct link_out *o);
/* Finds out promptly which process is at the address, by dialing or pinging it. */
void link_out_probe(struct link_out *o);
void link_out_send(struct link_out *o, struct slice frame);
/* False: it was dropped. */
bool link_out_send_behind(struct link_out *o, struct slice frame);
/* Write what is queued; at the end of a round. */
void link_out_flush(struct link_out *o);

/* ---- a connection that we accepted: frames come in on it ---- */

/* States only advance. Each has its own frame handler, and only LINK_IN_UP delivers frames. */
enum link_in_state {
    LINK_IN_ACCEPTED,       /* Waiting for the first byte, which shows whether the peer uses TLS. */
    LINK_IN_AUTHENTICATING, /* TLS handshake and first frame. */
    LINK_IN_GREETING,       /* Authenticated; waiting for the hello. */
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
    bool closed; /* freed at the end of the round */
    struct handshake peer;
    struct event *readable;
    struct event *writable;   /* answers to pings that the descriptor did not take at once */
    struct loop_timer *timer; /* handshake timeout, then silence */
    struct frame_reader reader;
    struct frame_queue queue;
    uint64_t heard_us;
};

void link_in_new(struct links *l, int fd, const struct socket_address *source);
void link_in_close(struct link_in *i);
void link_in_free(struct link_in *i);
/* Starts delivering frames, and closes the peer's previous connection. */
void link_in_admit(struct link_in *i);

/* ---- duplicate detection (dial_back.c) ---- */

bool dial_back_is_required(const struct link_in *i);
/* Amends the verdict of links_judge() on a hello. Returns WRONG_NODE for a proven duplicate. */
enum err dial_back_judge(const struct link_in *i, enum err verdict, struct why *why);
/* Records the process that completed the outbound handshake, and admits its held connection. */
void dial_back_connected(struct link_out *o, const struct raft_incarnation *incarnation);
/* Closes the connections that were already held when the answered ping was sent. */
void dial_back_ping_answered(struct link_out *o);
/* Describes a recently rejected duplicate, or returns NULL. Borrowed until the next event. */
const char *dial_back_report(const struct link_out *o);

/* ---- all of them ---- */

/* There may be more to read than the descriptor reports: see to it that readable is called
 * again. */
static inline void links_read_on(const struct stream *s, struct event *readable)
{
    if (stream_has_more(s)) {
        event_active(readable, EV_READ, 0);
    }
}
/* What this node says of itself, as of now. */
const struct handshake *links_self(struct links *l);

struct links {
    struct loop *loop;
    struct clock_port clock;
    struct links_options options;
    struct links_callbacks callbacks;
    const struct log *log;
    struct rng rng;
    struct listener *listener;
    TAILQ_HEAD(, link_out) outs;
    TAILQ_HEAD(, link_out) dirty;
    TAILQ_HEAD(, link_out) gone;
    TAILQ_HEAD(, link_in) ins;
    TAILQ_HEAD(, link_in) closed;
    uint32_t ins_count;
    uint64_t turn_us; /* when the next greeting by TLS may be read: they get half of the time */
    struct log_limit complaints; /* lines about strangers */
    uint8_t scratch[FRAME_SCRATCH_BYTES];
};

struct link_out *links_find(const struct links *l, uint64_t peer);
uint64_t links_now_us(const struct links *l);
struct event *links_event(struct links *l, int fd, short what, event_callback_fn cb, void *ctx);
/* The checks of the other side's handshake, the same on both sides. */
enum err links_judge(struct links *l, const struct handshake *peer, struct why *why);

#endif
