/* Lets the guardian notify peers that its node has exited, by sending each an exit proof on a new
 * connection.
 *
 * The guardian has its own poll(2) loop and uses neither libevent nor threads. It calls
 * exit_notices_prepare(), polls until exit_notices_deadline_us(), and then calls
 * exit_notices_step(). */
#ifndef MK_NET_PEER_EXIT_NOTICES_H
#define MK_NET_PEER_EXIT_NOTICES_H

#include <poll.h>
#include <stdint.h>

#include "base/log.h"
#include "net/lookup.h"
#include "net/peer/dial_map.h"
#include "port/transport.h"
#include "raft/raft.h"
#include "wire/exit_proof.h"

struct exit_notices;

struct exit_notices_options {
    const struct dial_map *dial; /* address overrides, or NULL */
    lookup_fn *lookup;           /* resolver; NULL: address_resolve */
};

struct exit_notices *exit_notices_new(const struct exit_notices_options *options,
                                      const struct log *log);
/* Accepts NULL. */
void exit_notices_free(struct exit_notices *all);

/* Replaces the peer set (at most RAFT_MEMBERS_MAX). Host names are resolved in advance by child
 * processes (lookup.h), which the caller reaps. */
void exit_notices_set_peers(struct exit_notices *all, const struct transport_peer *peers,
                            uint32_t peers_count);

/* Fills in at most RAFT_MEMBERS_MAX descriptors to poll. Returns the count. */
uint32_t exit_notices_prepare(struct exit_notices *all, struct pollfd *fds, uint32_t fds_max);
/* Returns the next time to call exit_notices_step(), or UINT64_MAX. */
uint64_t exit_notices_deadline_us(const struct exit_notices *all);
void exit_notices_step(struct exit_notices *all, const struct pollfd *fds, uint32_t fds_count,
                       uint64_t now_us);

/* Sends the proof to all peers, after any earlier proofs. Unreachable peers are retried for keep_us
 * in case they are restarting. */
void exit_notices_send(struct exit_notices *all, const struct exit_proof *proof, uint64_t now_us,
                       uint64_t keep_us);
/* Returns the number of peers that have undelivered notices. */
uint32_t exit_notices_pending(const struct exit_notices *all);
/* Returns the number of peers with a delivery in progress, excluding peers that await a retry. */
uint32_t exit_notices_connecting(const struct exit_notices *all);

#endif
