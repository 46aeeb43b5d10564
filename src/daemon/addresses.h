/* Where a node listens and whom it dials, from the text of its configuration. */
#ifndef MK_DAEMON_ADDRESSES_H
#define MK_DAEMON_ADDRESSES_H

#include <stdbool.h>

#include "base/err.h"
#include "net/address.h"
#include "node/config.h"

enum { DEFAULT_CLIENT_PORT = 7117, DEFAULT_PEER_PORT = 7118, DEFAULT_HTTP_PORT = 7119 };

struct addresses {
    struct address peer;
    struct address client;
    struct address http;
    bool has_http;
    /* Other machines reach them, or the configuration says so. */
    bool peer_has_tls, client_has_tls, http_has_tls;
};

/* Parses all addresses of a checked configuration, those of the other members too, and refuses what
 * cannot work: two listeners on one port, or (unless `insecure`) one for peers that others than this
 * machine can reach. Errors: INVALID. */
enum err addresses_of(const struct config *c, struct addresses *out, struct why *why);
/* Checks that other members can dial this address. Errors: INVALID. */
enum err addresses_check_peer(const char *peer_address, struct why *why);
/* Must clients show tokens? Where other machines can ask, unless `insecure`; and by `tokens`. */
bool addresses_ask_tokens(const struct config *c, const struct addresses *a);

/* As others reach this one, which listens there. */
const char *address_for_others(const struct config *c, const struct address *a,
                               char out[ADDRESS_TEXT_MAX]);

/* The Unix socket for the tools of this host. Errors: INVALID, the path is too long; IO. */
enum err daemon_local_address(const char *data_dir, struct address *out, struct why *why);

#endif
