/* The node's key pair, stored in the data directory, and the TLS contexts that use it. */
#ifndef MK_DAEMON_KEYS_H
#define MK_DAEMON_KEYS_H

#include "base/err.h"
#include "base/log.h"
#include "config/config.h"
#include "daemon/addresses.h"
#include "net/tls/server.h"
#include "net/tls/tls.h"
#include "port/fs.h"

/* Zeroed if the node does not use TLS. */
struct daemon_keys {
    struct tls_key *key;
    struct tls *own;            /* for peers and clients that pin node keys */
    struct tls_server *http;    /* NULL without HTTPS */
    struct tls_defects defects; /* result of tls_self_test() */
};

struct daemon_keys_options {
    const struct config *config;
    const struct addresses *addresses;
    const struct fs_port *fs; /* the data directory; the store need not be open */
    const struct log *log;
    bool is_starting; /* false for commands that only prepare the data directory */
};

/* Loads or generates the key if any listener uses TLS. out must be zeroed, and is zeroed again
 * after an error. Errors: LOCKED, IO, CORRUPT, INVALID. */
enum err daemon_keys_open(const struct daemon_keys_options *options, struct daemon_keys *out,
                          struct errmsg *errmsg);
void daemon_keys_close(struct daemon_keys *k);

#endif
