/* Connects the node and its peer links, and wakes the guardian when the peers change.
 *
 * The node needs a transport when it is opened, but the links are opened later because they need
 * the node's ID. The node therefore gets a transport that forwards to the links' transport. */
#ifndef MK_DAEMON_PEERS_H
#define MK_DAEMON_PEERS_H

#include "net/peer/links.h"
#include "node/node.h"

struct daemon_peers {
    int guardian_wake_fd;
    struct node *node;                     /* set before the links are opened */
    struct transport_port links_transport; /* set once the links are open */
};

/* Return the transport for node_open() and the callbacks for links_open(). Both borrow d. */
struct transport_port daemon_peers_transport(struct daemon_peers *d);
struct links_callbacks daemon_peers_callbacks(struct daemon_peers *d);

#endif
