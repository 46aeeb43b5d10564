/* Simulated HTTP client port (port/http.h), connected to the scenario's mock servers
 * (http_servers.h).
 *
 * Connecting, sending and responding each take time. A request is not sent if the process exits
 * before connecting; once sent, it arrives even if the process exits. A paused process sends
 * requests and receives responses after it resumes. Cluster partitions do not affect servers; use
 * http_server_rule.blocked_hosts instead. */
#ifndef MK_SIM_SIM_HTTP_H
#define MK_SIM_SIM_HTTP_H

#include <stdint.h>

#include "port/http.h"

struct script_host;
struct sim_http;
struct sim_process;

/* Creates the port for the node's current incarnation. */
struct sim_http *sim_http_new(struct sim_process *p, uint64_t seed);
/* Sets the script host that receives replies. Call before using the port. */
void sim_http_set_host(struct sim_http *http, struct script_host *host);
const struct http_port *sim_http_port(const struct sim_http *http);
/* Runs the steps deferred while the process was paused. */
void sim_http_resume(struct sim_http *http);
void sim_http_free(struct sim_http *http);

/* Frees the host's in-flight requests at the end of the simulation. */
void sim_http_drop_in_flight(struct sim_process *p);

#endif
