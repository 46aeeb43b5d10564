#include "net/death_notices.h"

#include <endian.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "net/address.h"
#include "net/frames.h"
#include "net/socket.h"

enum {
    NOTICE_BYTES = FRAME_HEAD_BYTES + DEATH_BYTES,
    CONNECT_TIMEOUT_US = 1000000,
    RETRY_US = 20000,
    LOOK_UP_TIMEOUT_US = LOOK_UP_S * 1000000,
    LOOK_UP_AGAIN_US = 60 * 1000000, /* a host may have moved */
};

/* A peer that is to be told. */
struct line {
    uint64_t id;
    char name[ADDRESS_TEXT_MAX];
    char address[ADDRESS_TEXT_MAX];
    struct address_list to; /* Empty until the host name has been resolved. */
    int look_up_fd;         /* -1: none under way */
    uint64_t look_up_us;
    bool told;       /* of the last death */
    int fd;          /* a connection that comes about; -1: none */
    uint64_t due_us; /* begin one, or give it up */
};

struct death_notices {
    struct death_notices_options options;
    const struct log *log;
    struct line lines[RAFT_MEMBERS_MAX];
    uint32_t count;
    uint8_t notice[NOTICE_BYTES];
    uint64_t until_us; /* 0: nobody has died */
};

struct death_notices *death_notices_new(const struct death_notices_options *options,
                                        const struct log *log)
{
    struct death_notices *d = NEW(struct death_notices);
    d->options = *options;
    if (d->options.look_up == NULL) {
        d->options.look_up = address_resolve;
    }
    d->log = log;
    return d;
}

static void close_fd(int *fd)
{
    if (*fd >= 0) {
        close(*fd);
    }
    *fd = -1;
}

static void close_line(struct line *l)
{
    close_fd(&l->fd);
    close_fd(&l->look_up_fd);
}

void death_notices_free(struct death_notices *d)
{
    if (d == NULL) {
        return;
    }
    for (uint32_t i = 0; i < d->count; i++) {
        close_line(&d->lines[i]);
    }
    free(d);
}

/* ---- peers ---------------------------------------------------------------------------------- */

static void begin_line(const struct death_notices *d, struct line *l,
                       const struct transport_peer *peer)
{
    *l = (struct line){.id = peer->id, .fd = -1, .look_up_fd = -1, .told = true};
    snprintf(l->name, sizeof l->name, "%s", peer->name);
    snprintf(l->address, sizeof l->address, "%s",
             dial_map_address(d->options.dial, peer->name, peer->address));
}

static bool is_still_wanted(const struct death_notices *d, const struct line *l,
                            const struct transport_peer *peers, uint32_t peers_count)
{
    for (uint32_t i = 0; i < peers_count; i++) {
        const char *address = dial_map_address(d->options.dial, peers[i].name, peers[i].address);
        if (peers[i].id == l->id && strcmp(address, l->address) == 0) {
            return true;
        }
    }
    return false;
}

static bool is_known(const struct death_notices *d, uint64_t id)
{
    for (uint32_t i = 0; i < d->count; i++) {
        if (d->lines[i].id == id) {
            return true;
        }
    }
    return false;
}

void death_notices_set_peers(struct death_notices *d, const struct transport_peer *peers,
                             uint32_t peers_count)
{
    ASSERT(peers_count <= RAFT_MEMBERS_MAX);
    uint32_t kept = 0;
    for (uint32_t i = 0; i < d->count; i++) {
        if (is_still_wanted(d, &d->lines[i], peers, peers_count)) {
            d->lines[kept++] = d->lines[i];
        } else {
            close_line(&d->lines[i]);
        }
    }
    d->count = kept;
    for (uint32_t i = 0; i < peers_count; i++) {
        if (!is_known(d, peers[i].id)) {
            begin_line(d, &d->lines[d->count++], &peers[i]);
        }
    }
}

/* ---- where they are ------------------------------------------------------------------------- */

/* Nothing here may wait for a name server, which is out of reach just when the network is cut and
 * the children of a leader that was have to be killed in time. */
static void look_up(struct death_notices *d, struct line *l, uint64_t now_us)
{
    struct address address;
    struct why why = {0};
    close_fd(&l->look_up_fd);
    l->look_up_us = now_us + LOOK_UP_AGAIN_US;
    if (address_parse(l->address, 0, &address, &why) != ERR_OK) {
        log_warn(d->log, "guardian cannot find peer", log_text("peer", l->name),
                 log_text("address", l->address), log_text("reason", why.text));
    } else if (address_resolve_numeric(&address, &l->to.at[0]) == ERR_OK) {
        l->to.count = 1;
        l->look_up_us = UINT64_MAX;
    } else {
        l->look_up_fd = look_up_start(&address, d->options.look_up);
        l->look_up_us = now_us + LOOK_UP_TIMEOUT_US;
    }
}

/* If the look-up has failed, the old address is kept. */
static void looked_up(struct line *l, uint64_t now_us)
{
    struct address_list to;
    if (look_up_take(l->look_up_fd, &to, NULL) == ERR_OK) {
        l->to = to;
    }
    close_fd(&l->look_up_fd);
    l->look_up_us = now_us + LOOK_UP_AGAIN_US;
}

/* ---- telling -------------------------------------------------------------------------------- */

/* The kernel sends it, whatever becomes of us: nobody answers. */
static void tell(struct death_notices *d, struct line *l, uint64_t now_us)
{
    ssize_t written = send(l->fd, d->notice, sizeof d->notice, MSG_NOSIGNAL);
    if (written < 0 && (errno == EAGAIN || errno == ENOTCONN || errno == EINTR)) {
        return; /* it is not connected yet */
    }
    l->told = written == (ssize_t)sizeof d->notice;
    close_fd(&l->fd);
    l->due_us = now_us + RETRY_US;
}

static void dial(struct death_notices *d, struct line *l, uint64_t now_us)
{
    close_fd(&l->fd);
    l->due_us = now_us + RETRY_US;
    if (address_list_remaining(&l->to) == 0) {
        l->to.tried = 0;
    }
    l->fd = socket_connect_next(&l->to);
    if (l->fd >= 0) {
        l->due_us = now_us + CONNECT_TIMEOUT_US;
        tell(d, l, now_us); /* on this host, and on a quick network, it is there already */
    }
}

static bool is_to_be_told(const struct death_notices *d, const struct line *l, uint64_t now_us)
{
    return !l->told && now_us < d->until_us;
}

void death_notices_send(struct death_notices *d, const struct death *death, uint64_t now_us,
                        uint64_t keep_us)
{
    uint32_t size = htobe32(DEATH_BYTES);
    memcpy(d->notice, &size, sizeof size);
    death_encode(death, d->notice + FRAME_HEAD_BYTES);
    d->until_us = now_us + keep_us;
    for (uint32_t i = 0; i < d->count; i++) {
        d->lines[i].told = false;
        d->lines[i].to.tried = 0;
        dial(d, &d->lines[i], now_us);
    }
}

uint32_t death_notices_left(const struct death_notices *d)
{
    uint32_t left = 0;
    for (uint32_t i = 0; i < d->count; i++) {
        left += !d->lines[i].told;
    }
    return left;
}

uint32_t death_notices_on_their_way(const struct death_notices *d)
{
    uint32_t count = 0;
    for (uint32_t i = 0; i < d->count; i++) {
        count += d->lines[i].fd >= 0;
    }
    return count;
}

/* ---- the caller's poll loop ----------------------------------------------------------------- */

/* One of the two of a line, and the connection first. */
static int fd_of(const struct line *l)
{
    return l->fd >= 0 ? l->fd : l->look_up_fd;
}

uint32_t death_notices_prepare(struct death_notices *d, struct pollfd *fds, uint32_t fds_max)
{
    uint32_t count = 0;
    for (uint32_t i = 0; i < d->count && count < fds_max; i++) {
        const struct line *l = &d->lines[i];
        if (fd_of(l) >= 0) {
            fds[count++] = (struct pollfd){.fd = fd_of(l), .events = l->fd >= 0 ? POLLOUT : POLLIN};
        }
    }
    return count;
}

uint64_t death_notices_deadline_us(const struct death_notices *d)
{
    uint64_t due_us = UINT64_MAX;
    for (uint32_t i = 0; i < d->count; i++) {
        const struct line *l = &d->lines[i];
        due_us = l->look_up_us < due_us ? l->look_up_us : due_us;
        due_us = !l->told && l->due_us < due_us ? l->due_us : due_us;
    }
    return due_us;
}

static bool has_happened(int fd, const struct pollfd *fds, uint32_t fds_count)
{
    for (uint32_t i = 0; i < fds_count; i++) {
        if (fds[i].fd == fd) {
            return fds[i].revents != 0;
        }
    }
    return false;
}

static void step_line(struct death_notices *d, struct line *l, bool happened, uint64_t now_us)
{
    if (happened && l->fd >= 0) {
        tell(d, l, now_us);
    } else if (happened) {
        looked_up(l, now_us);
    }
    if (now_us >= l->look_up_us) {
        look_up(d, l, now_us);
    }
    if (is_to_be_told(d, l, now_us) && now_us >= l->due_us) {
        dial(d, l, now_us);
    } else if (!l->told && now_us >= d->until_us) {
        l->told = true; /* by its election timeout, by now */
        close_fd(&l->fd);
    }
}

void death_notices_step(struct death_notices *d, const struct pollfd *fds, uint32_t fds_count,
                        uint64_t now_us)
{
    for (uint32_t i = 0; i < d->count; i++) {
        struct line *l = &d->lines[i];
        bool happened = fd_of(l) >= 0 && has_happened(fd_of(l), fds, fds_count);
        step_line(d, l, happened, now_us);
    }
}
