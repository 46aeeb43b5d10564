#include "net/peer/exit_notices.h"

#include <endian.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/min.h"
#include "net/address.h"
#include "net/peer/frames.h"
#include "net/socket.h"

enum {
    NOTICE_BYTES = FRAME_HEAD_BYTES + EXIT_PROOF_BYTES,
    CONNECT_TIMEOUT_US = 1000000,
    RETRY_US = 20000,
    NOTICES_MAX = 512, /* exceeds the number of proofs that one exit can produce */
    LOOKUP_TIMEOUT_US = LOOKUP_TIMEOUT_S * 1000000,
    LOOKUP_INTERVAL_US = 60 * 1000000, /* DNS records may change */
};

/* Delivery state for one peer. */
struct recipient {
    uint64_t id;
    char name[ADDRESS_TEXT_MAX];
    char address[ADDRESS_TEXT_MAX];
    struct address_list to; /* Empty until the host name has been resolved. */
    int lookup_fd;          /* -1 if no lookup is in progress */
    uint64_t lookup_us;     /* start of the next lookup; UINT64_MAX for a numeric address */
    uint32_t unsent; /* number of undelivered notices, which are always the most recent ones */
    int fd;          /* connection in progress, or -1 */
    uint64_t due_us; /* next retry or connect timeout; 0 after a delivery */
};

struct exit_notices {
    struct exit_notices_options options;
    const struct log *log;
    struct recipient recipients[RAFT_MEMBERS_MAX];
    uint32_t count;
    uint8_t notices[NOTICES_MAX][NOTICE_BYTES]; /* ring buffer */
    uint32_t notices_count;                     /* total so far, including overwritten notices */
    uint64_t until_us;                          /* retry deadline; 0 before the first notice */
};

struct exit_notices *exit_notices_new(const struct exit_notices_options *options,
                                      const struct log *log)
{
    struct exit_notices *all = NEW(struct exit_notices);
    all->options = *options;
    if (all->options.lookup == NULL) {
        all->options.lookup = address_resolve;
    }
    all->log = log;
    return all;
}

static void close_fd(int *fd)
{
    if (*fd >= 0) {
        close(*fd);
    }
    *fd = -1;
}

static void close_recipient(struct recipient *r)
{
    close_fd(&r->fd);
    close_fd(&r->lookup_fd);
}

void exit_notices_free(struct exit_notices *all)
{
    if (all == NULL) {
        return;
    }
    for (uint32_t i = 0; i < all->count; i++) {
        close_recipient(&all->recipients[i]);
    }
    free(all);
}

/* ---- peers ---------------------------------------------------------------------------------- */

static void init_recipient(const struct exit_notices *all, struct recipient *r,
                           const struct transport_peer *peer)
{
    *r = (struct recipient){.id = peer->id, .fd = -1, .lookup_fd = -1};
    snprintf(r->name, sizeof r->name, "%s", peer->name);
    snprintf(r->address, sizeof r->address, "%s",
             dial_map_address(all->options.dial, peer->name, peer->address));
}

static bool is_current_peer(const struct exit_notices *all, const struct recipient *r,
                            const struct transport_peer *peers, uint32_t peers_count)
{
    for (uint32_t i = 0; i < peers_count; i++) {
        const char *address = dial_map_address(all->options.dial, peers[i].name, peers[i].address);
        if (peers[i].id == r->id && strcmp(address, r->address) == 0) {
            return true;
        }
    }
    return false;
}

static bool is_known(const struct exit_notices *all, uint64_t id)
{
    for (uint32_t i = 0; i < all->count; i++) {
        if (all->recipients[i].id == id) {
            return true;
        }
    }
    return false;
}

void exit_notices_set_peers(struct exit_notices *all, const struct transport_peer *peers,
                            uint32_t peers_count)
{
    ASSERT(peers_count <= RAFT_MEMBERS_MAX);
    uint32_t kept = 0;
    for (uint32_t i = 0; i < all->count; i++) {
        if (is_current_peer(all, &all->recipients[i], peers, peers_count)) {
            all->recipients[kept++] = all->recipients[i];
        } else {
            close_recipient(&all->recipients[i]);
        }
    }
    all->count = kept;
    for (uint32_t i = 0; i < peers_count; i++) {
        if (!is_known(all, peers[i].id)) {
            init_recipient(all, &all->recipients[all->count++], &peers[i]);
        }
    }
}

/* ---- name resolution ------------------------------------------------------------------------- */

/* Must not block on DNS: during a partition, the guardian still has to kill a former leader's
 * children on time. */
static void start_lookup(struct exit_notices *all, struct recipient *r, uint64_t now_us)
{
    struct address address;
    struct errmsg errmsg = {0};
    close_fd(&r->lookup_fd);
    r->lookup_us = now_us + LOOKUP_INTERVAL_US;
    if (address_split(r->address, 0, &address, &errmsg) != ERR_OK) {
        log_warn(all->log, "guardian cannot resolve peer", log_text("peer", r->name),
                 log_text("address", r->address), log_text("reason", errmsg.text));
    } else if (address_resolve_numeric(&address, &r->to.at[0]) == ERR_OK) {
        r->to.count = 1;
        r->lookup_us = UINT64_MAX;
    } else {
        r->lookup_fd = lookup_start(&address, all->options.lookup);
        r->lookup_us = now_us + LOOKUP_TIMEOUT_US; /* If no result arrives, start again. */
    }
}

/* Stores the lookup result, keeping the old address on failure. */
static void finish_lookup(struct recipient *r, uint64_t now_us)
{
    struct address_list to;
    if (lookup_result(r->lookup_fd, &to, NULL) == ERR_OK) {
        r->to = to;
    }
    close_fd(&r->lookup_fd);
    r->lookup_us = now_us + LOOKUP_INTERVAL_US;
}

/* ---- sending --------------------------------------------------------------------------------- */

/* Writes the oldest undelivered notice and closes the socket, because a connection carries only
 * one. The kernel completes delivery; there is no reply. */
static void send_notice(struct exit_notices *all, struct recipient *r, uint64_t now_us)
{
    const uint8_t *notice = all->notices[(all->notices_count - r->unsent) % NOTICES_MAX];
    ssize_t written = send(r->fd, notice, NOTICE_BYTES, MSG_NOSIGNAL);
    if (written < 0 && (errno == EAGAIN || errno == ENOTCONN || errno == EINTR)) {
        return; /* still connecting */
    }
    close_fd(&r->fd);
    r->due_us = now_us + RETRY_US;
    if (written == NOTICE_BYTES) {
        r->unsent--;
        r->to.tried = 0;
        r->due_us = 0; /* The next notice follows at once. */
    }
}

/* Abandons any connection in progress, and tries the peer's next address. The first follows the
 * last. */
static void dial(struct exit_notices *all, struct recipient *r, uint64_t now_us)
{
    close_fd(&r->fd);
    r->due_us = now_us + RETRY_US;
    if (address_list_remaining(&r->to) == 0) {
        r->to.tried = 0;
    }
    r->fd = socket_connect_next(&r->to);
    if (r->fd >= 0) {
        r->due_us = now_us + CONNECT_TIMEOUT_US;
        send_notice(all, r, now_us); /* A local connection may already be established. */
    }
}

void exit_notices_send(struct exit_notices *all, const struct exit_proof *proof, uint64_t now_us,
                       uint64_t keep_us)
{
    uint32_t size = htobe32(EXIT_PROOF_BYTES);
    uint8_t *notice = all->notices[all->notices_count++ % NOTICES_MAX];
    memcpy(notice, &size, sizeof size);
    exit_proof_encode(proof, notice + FRAME_HEAD_BYTES);
    all->until_us = now_us + keep_us;
    for (uint32_t i = 0; i < all->count; i++) {
        struct recipient *r = &all->recipients[i];
        if (r->unsent < NOTICES_MAX) {
            r->unsent++;
        }
        if (r->fd < 0) {
            r->to.tried = 0;
            dial(all, r, now_us);
        }
    }
}

uint32_t exit_notices_pending(const struct exit_notices *all)
{
    uint32_t left = 0;
    for (uint32_t i = 0; i < all->count; i++) {
        if (all->recipients[i].unsent > 0) {
            left++;
        }
    }
    return left;
}

uint32_t exit_notices_connecting(const struct exit_notices *all)
{
    uint32_t count = 0;
    for (uint32_t i = 0; i < all->count; i++) {
        const struct recipient *r = &all->recipients[i];
        bool is_between_notices = r->unsent > 0 && r->due_us == 0;
        if (r->fd >= 0 || is_between_notices) {
            count++;
        }
    }
    return count;
}

/* ---- the caller's poll loop ----------------------------------------------------------------- */

/* Returns the descriptor of the connection if there is one, otherwise the lookup descriptor. */
static int poll_fd(const struct recipient *r)
{
    return r->fd >= 0 ? r->fd : r->lookup_fd;
}

uint32_t exit_notices_prepare(struct exit_notices *all, struct pollfd *fds, uint32_t fds_max)
{
    uint32_t count = 0;
    for (uint32_t i = 0; i < all->count && count < fds_max; i++) {
        const struct recipient *r = &all->recipients[i];
        if (poll_fd(r) >= 0) {
            fds[count++] =
                (struct pollfd){.fd = poll_fd(r), .events = r->fd >= 0 ? POLLOUT : POLLIN};
        }
    }
    return count;
}

uint64_t exit_notices_deadline_us(const struct exit_notices *all)
{
    uint64_t due_us = UINT64_MAX;
    for (uint32_t i = 0; i < all->count; i++) {
        const struct recipient *r = &all->recipients[i];
        due_us = min_u64(due_us, r->lookup_us);
        if (r->unsent > 0) {
            due_us = min_u64(due_us, r->due_us);
        }
    }
    return due_us;
}

static bool is_fd_ready(int fd, const struct pollfd *fds, uint32_t fds_count)
{
    for (uint32_t i = 0; i < fds_count; i++) {
        if (fds[i].fd == fd) {
            return fds[i].revents != 0;
        }
    }
    return false;
}

/* ready tells whether poll(2) has reported an event for poll_fd(r). */
static void step_recipient(struct exit_notices *all, struct recipient *r, bool ready,
                           uint64_t now_us)
{
    if (ready && r->fd >= 0) {
        send_notice(all, r, now_us);
    } else if (ready) {
        finish_lookup(r, now_us);
    }
    if (now_us >= r->lookup_us) {
        start_lookup(all, r, now_us);
    }
    if (r->unsent == 0) {
        return;
    }
    if (now_us >= all->until_us) {
        r->unsent = 0; /* The peer's election timeout has expired by now. */
        close_fd(&r->fd);
    } else if (now_us >= r->due_us) {
        dial(all, r, now_us);
    }
}

void exit_notices_step(struct exit_notices *all, const struct pollfd *fds, uint32_t fds_count,
                       uint64_t now_us)
{
    for (uint32_t i = 0; i < all->count; i++) {
        struct recipient *r = &all->recipients[i];
        bool ready = poll_fd(r) >= 0 && is_fd_ready(poll_fd(r), fds, fds_count);
        step_recipient(all, r, ready, now_us);
    }
}
