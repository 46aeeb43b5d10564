/* Who the command line is to a cluster, and where that is, unless --endpoints says so: a token has
 * the nodes' addresses and keys with it; without one, root and the node's own user reach the node of
 * this host by its Unix socket, and are its node to the other members. */
#ifndef MK_CLI_WHO_H
#define MK_CLI_WHO_H

#include "cli/cli.h"
#include "net/address.h"
#include "net/rpc_client.h"

/* From MOONKEEPER_TOKEN, or the file of --token-file, into cli->token and, unless --keys has named
 * others, cli->trusted. Returns the exit code; what is wrong is reported. */
int who_read_token(struct cli *cli, const char *file);
/* Returns true if the token came from a file that can be reread, as opposed to a pipe. */
bool who_has_token_file(void);
/* Rereads the token file. Keeps the current token if the file is missing or invalid. Invalidates
 * an endpoint list that who_endpoints() took from the token. */
void who_reload_token(void);
/* Of --endpoints; of the token; the socket; else that of `moonkeeper dev`. */
const char *who_endpoints(const struct cli *cli);
/* For a connection to this address: --keys or those of the token; else, for who may use the socket
 * and asks a member of that node's cluster, the members' keys, and to show the node's own. */
struct rpc_client_keys who_keys(const struct cli *cli, const struct address *to);
/* What to try where no node was reached, for who has a token, or is on a node's host, and may not use
 * its socket or finds that it is not running. Else NULL. */
const char *who_advice(const struct cli *cli);
/* Is it the socket? What other nodes are asked has to go through this one then. */
bool who_is_local(const struct cli *cli);

#endif
