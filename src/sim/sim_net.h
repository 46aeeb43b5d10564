/* Simulated network that carries frames and exit proofs between hosts. It has two modes.
 *
 * Connection mode mirrors the real transport. The sender opens one connection per ordered pair of
 * hosts. Frames arrive in order and are lost only if the connection is down or breaks, or the
 * receiver exits.
 *
 * Datagram mode is harsher. Each frame can be lost, duplicated or reordered, and may outlive both
 * processes.
 *
 * In both modes the sender is notified when its connection goes up or down. Each direction of a
 * path can be cut independently. As with TCP retransmission, a cut only delays frames until the
 * connection times out. */
#ifndef MK_SIM_SIM_NET_H
#define MK_SIM_SIM_NET_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "raft/raft.h"
#include "sim/world.h"

enum { SIM_NET_HOSTS_MAX = 32, SIM_INCARNATION_BYTES = 16, SIM_HASH_BYTES = 32 };

struct sim_net;

/* A duration drawn uniformly from [min, max). */
struct sim_span {
    uint64_t min_us;
    uint64_t max_us;
};
static inline uint64_t sim_span_sample(struct sim_span span, struct rng *rng)
{
    return rng_range(rng, span.min_us, span.max_us);
}

/* Behavior of one network path. Probabilities are per frame. */
struct sim_net_rule {
    struct sim_span latency;
    double slow; /* probability of adding slow_extra latency */
    struct sim_span slow_extra;
    double loss;      /* probability of losing a datagram or resetting the connection */
    double duplicate; /* datagrams only; the copy has independent latency */
};

struct sim_net_options {
    uint32_t hosts;
    bool datagrams;
    struct sim_net_rule rule;        /* initial rule for all paths */
    struct sim_span reconnect_delay; /* delay after a failed connection attempt */
    /* Time until a connection fails when its link is cut or the remote host is unresponsive. */
    struct sim_span break_after;
};

/* Host callbacks. They run from the simulation loop, never reentrantly from a sim_net call. */
struct sim_net_callbacks {
    void *ctx;
    void (*frame)(void *ctx, uint32_t from, const uint8_t incarnation[SIM_HASH_BYTES],
                  struct slice frame);
    void (*up)(void *ctx, uint32_t to);
    void (*down)(void *ctx, uint32_t to);
    /* Authorizes a peer. Called at both ends of a new connection (is_new), and for open connections
     * when the peer set changes. ERR_UNREACHABLE means the check could not run. */
    enum err (*admit)(void *ctx, uint32_t peer, bool is_new);
    /* Called when the peer rejects this host. May be NULL. */
    void (*rejected)(void *ctx, uint32_t to, enum err verdict);
    /* Returns false if no process can accept the exit proof. */
    bool (*exit_proof)(void *ctx, uint32_t dead, const uint8_t revealed[SIM_INCARNATION_BYTES]);
};

struct sim_net *sim_net_new(struct world *w, const struct sim_net_options *options);
/* Accepts NULL. */
void sim_net_free(struct sim_net *net);
void sim_net_attach(struct sim_net *net, uint32_t host, const struct sim_net_callbacks *callbacks);

/* Registers a newly started process, initially without peers. */
void sim_net_process_up(struct sim_net *net, uint32_t host, const uint8_t hash[SIM_HASH_BYTES]);
/* Gives the host a new member identity and discards in-flight datagrams of the old identity. */
void sim_net_new_disk(struct sim_net *net, uint32_t host);
/* Unregisters a process. Set `silent` for a host crash, which does not reset connections. */
void sim_net_process_down(struct sim_net *net, uint32_t host, bool silent);
/* Maintains connections to the hosts in the peers bitmask. */
void sim_net_set_peers(struct sim_net *net, uint32_t host, uint32_t peers);
/* Sends a frame, acquiring a reference to it. */
void sim_net_send(struct sim_net *net, uint32_t from, uint32_t to, struct slice frame);
/* Sends an exit proof from a host's guardian, retrying for up to keep_us. */
void sim_net_send_exit_proof(struct sim_net *net, uint32_t from, uint32_t to,
                             const uint8_t revealed[SIM_INCARNATION_BYTES], uint64_t keep_us);

void sim_net_cut(struct sim_net *net, uint32_t from, uint32_t to, bool cut);
bool sim_net_is_cut(const struct sim_net *net, uint32_t from, uint32_t to);
/* Removes all cuts and all per-type drop and delay rules. */
void sim_net_heal(struct sim_net *net);
/* Returns the mutable rule of a path. */
struct sim_net_rule *sim_net_rule(struct sim_net *net, uint32_t from, uint32_t to);

/* Frame types: one per Raft message type, peer RPC, and other. */
enum sim_frame {
    SIM_FRAME_RAFT = 0, /* + enum raft_message_type */
    SIM_FRAME_RPC = RAFT_MESSAGE_COUNT,
    SIM_FRAME_OTHER,
    SIM_FRAME_COUNT
};
enum { SIM_FRAMES_ALL = (1 << SIM_FRAME_COUNT) - 1 };
enum sim_frame sim_frame_classify(struct bytes frame);
const char *sim_frame_name(enum sim_frame type); /* "append_reply", "rpc" */
/* Returns SIM_FRAME_COUNT if the name is unknown. */
enum sim_frame sim_frame_by_name(const char *name);

/* Rule that silently drops frames without affecting the connection. */
struct sim_net_drop {
    unsigned types;     /* bitmask of enum sim_frame */
    double probability; /* per matching frame */
    uint64_t count;     /* maximum drops; UINT64_MAX for unlimited */
};
/* Adds a drop rule, overriding earlier rules for the same types. A probability of 0 removes the
 * earlier rules without adding a new one. */
void sim_net_drop(struct sim_net *net, uint32_t from, uint32_t to, const struct sim_net_drop *drop);

/* Rule that overrides the latency of some frames. This reorders datagrams and causes head-of-line
 * blocking on connections. */
struct sim_net_late {
    unsigned types; /* bitmask of enum sim_frame */
    double probability;
    struct sim_span latency; /* replaces the path latency */
};
/* Adds a delay rule, with the same override behavior as sim_net_drop(). */
void sim_net_late(struct sim_net *net, uint32_t from, uint32_t to, const struct sim_net_late *late);
/* Sets a path's latency and disables its random extra delay. */
void sim_net_delay(struct sim_net *net, uint32_t from, uint32_t to, struct sim_span latency);
/* Calls sim_net_heal() and restores the initial rule of every path. */
void sim_net_reset(struct sim_net *net);
bool sim_net_is_up(const struct sim_net *net, uint32_t from, uint32_t to);

struct sim_net_stats {
    uint64_t frames;
    uint64_t bytes;
    uint64_t delivered;
    uint64_t lost;
    uint64_t duplicated;
    uint64_t late; /* frames delayed by sim_net_late() or rule.slow */
    uint64_t connects;
    uint64_t breaks;
};
const struct sim_net_stats *sim_net_stats(const struct sim_net *net);

/* Traffic sent over a path, including lost frames. */
struct sim_net_count {
    uint64_t frames;
    uint64_t bytes;
};
struct sim_net_count sim_net_sent(const struct sim_net *net, uint32_t from, uint32_t to,
                                  enum sim_frame type);

#endif
