/* Simulated socket port (port/sockets.h). It relays between the scripts and the scenario's mock
 * servers, which are written in Lua (lua/moonkeeper/test/servers.lua).
 *
 * Whatever a script does with a socket leaves the process a moment later, in order. A test can
 * therefore crash or pause the process between the script's check of its lease and the system call.
 * Cluster partitions do not affect servers. */
#ifndef MK_SIM_SIM_SOCKETS_H
#define MK_SIM_SIM_SOCKETS_H

#include "port/sockets.h"
#include "sim/mock_handler.h"

struct script_host;
struct sim_process;
struct sim_sockets;

/* Creates the port for the node's current incarnation. */
struct sim_sockets *sim_sockets_new(struct sim_process *p, uint64_t seed);
/* Sets the script host that receives replies. Call before using the port. */
void sim_sockets_set_host(struct sim_sockets *all, struct script_host *host);
const struct sockets_port *sim_sockets_port(const struct sim_sockets *all);
/* Sends what was held back while the process was paused. */
void sim_sockets_resume(struct sim_sockets *all);
/* Frees the port after the script host. Without a graceful exit, what has not left the process is
 * lost, and the connections are reset. */
void sim_sockets_free(struct sim_sockets *all, bool is_graceful);

/* Passes the host's socket traffic to a handler, also in later incarnations. It receives the number
 * of the connection and {event, data, is_datagram, fault, delay_ms}. The events are "connect" (data
 * is the address), "tls" (data is the server name), "data", "shutdown", "close" and "reset". */
void sim_sockets_serve(struct sim_process *p, const struct mock_handler *handler);

enum sim_socket_input {
    SIM_SOCKET_ACCEPT, /* completes a connection attempt or a handshake */
    SIM_SOCKET_DATA,
    SIM_SOCKET_END,  /* the server has finished sending */
    SIM_SOCKET_FAIL, /* data is the error message */
};
/* Delivers input from a server. Errors: NOT_FOUND (the socket is closed), BUSY (too much unread
 * data). */
enum err sim_sockets_deliver(struct sim_process *p, uint64_t connection,
                             enum sim_socket_input input, struct bytes data);

#endif
