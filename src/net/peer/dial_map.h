/* Peer address overrides for tests that put a proxy between nodes. The membership keeps the real
 * addresses. */
#ifndef MK_NET_PEER_DIAL_MAP_H
#define MK_NET_PEER_DIAL_MAP_H

#include <stdint.h>

#include "base/err.h"
#include "net/address.h"
#include "raft/raft.h"
#include "wire/handshake.h"

/* A zeroed map has no overrides. */
struct dial_map {
    uint32_t count;
    struct {
        char name[HANDSHAKE_NAME_MAX + 1];
        char address[ADDRESS_TEXT_MAX];
    } at[RAFT_MEMBERS_MAX];
};

/* Parses a list such as "n2=127.0.0.1:7200,n3=127.0.0.1:7201". Errors: INVALID. */
enum err dial_map_parse(const char *text, struct dial_map *out, struct errmsg *errmsg);
/* Returns the override for the named peer, or address if there is none. m may be NULL. */
const char *dial_map_address(const struct dial_map *m, const char *name, const char *address);

#endif
