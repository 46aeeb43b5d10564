/* Listen and advertised addresses derived from the configuration. */
#ifndef MK_DAEMON_ADDRESSES_H
#define MK_DAEMON_ADDRESSES_H

#include <stdbool.h>

#include "base/err.h"
#include "config/config.h"
#include "net/address.h"

enum { DEFAULT_CLIENT_PORT = 7117, DEFAULT_PEER_PORT = 7118, DEFAULT_HTTP_PORT = 7119 };

struct addresses {
    struct address peer;
    struct address client;
    struct address http;
    /* Addresses that are advertised to clients. The advertised peer address is config.address. */
    struct address advertised_client, advertised_http;
    bool has_http;
    /* A non-loopback address has TLS unless `insecure` is set, and a loopback address only with
     * `tls.loopback`. */
    bool peer_has_tls, client_has_tls, http_has_tls;
};

/* Parses all addresses in a validated configuration. Rejects listeners that share a port. Errors: INVALID. */
enum err addresses_from_config(const struct config *c, struct addresses *out,
                               struct errmsg *errmsg);
/* Checks that other members can dial this address. Errors: INVALID. */
enum err addresses_check_peer(const char *peer_address, struct errmsg *errmsg);
/* Returns true if `tokens` is set, or if remote clients can connect and `insecure` is not set. */
bool addresses_require_tokens(const struct config *c, const struct addresses *a);

#define LOCAL_SOCKET_NAME "client.sock"

/* Builds the address of the local client socket. Errors: INVALID if the path is too long; IO. */
enum err daemon_local_address(const char *data_dir, struct address *out, struct errmsg *errmsg);

#endif
