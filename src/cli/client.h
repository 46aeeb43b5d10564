/* Asking a cluster from the command line: endpoints in turn, errors reported. */
#ifndef MK_CLI_CLIENT_H
#define MK_CLI_CLIENT_H

#include "base/bytes.h"
#include "base/err.h"
#include "cli/cli.h"
#include "net/address.h"

#define CLIENT_DEFAULT_ENDPOINT "127.0.0.1:7117"

struct rpc_client;

/* HOST:PORT, or the path of a Unix socket. Errors: INVALID. */
enum err client_address(const char *endpoint, struct address *out, struct why *why);
/* A connection to one node, which knows who we are. cli: NULL, to a node of our own: in plain, and
 * without a token. Errors: UNREACHABLE; those of the node, if it does not take the token. */
enum err client_open(const struct cli *cli, const char *endpoint, uint64_t timeout_us,
                     struct rpc_client **out, struct why *why);
/* One request to one node. Appends the encoded result to out. Errors: as client_open(),
 * rpc_client_call(); why says what the node said. */
enum err client_ask(const struct cli *cli, const char *endpoint, const char *method,
                    struct bytes params, uint64_t timeout_us, struct buffer *out, struct why *why);

/* Removes the first endpoint from the comma-separated list *rest. Returns false if it is empty. */
bool client_next_endpoint(const char **rest, char address[ADDRESS_TEXT_MAX]);
/* EXIT_OK if --endpoints makes sense; else it is reported. */
int client_check_endpoints(const struct cli *cli);
/* A request to the first endpoint that can be reached. A failure is reported on stderr. Returns the
 * exit code. */
int client_request(const struct cli *cli, const char *method, struct bytes params,
                   struct buffer *out);

/* The same in two steps, for who may try again: nothing is reported, why says what is wrong ... */
enum err client_try(const struct cli *cli, const char *method, struct bytes params,
                    struct buffer *out, struct why *why);
/* ... and that is reported. Returns the exit code. */
int client_failed(const struct cli *cli, const char *method, enum err e, const struct why *why);

/* Adds the keys of all members that a status names. */
void client_add_keys(struct bytes status, struct tls_hashes *out);
/* Trust the members too that a trusted node names in its status: they may have come after the keys
 * were written down. */
void client_trust_members(struct cli *cli, struct bytes status);

/* Call `ask` for each member of the cluster, as an own status names them: its id, and a cli whose
 * only endpoint it is. Returns the first exit code that is not EXIT_OK. */
int client_each_member(const struct cli *cli,
                       int (*ask)(void *ctx, const struct cli *cli, const char *id), void *ctx);

/* {timeout_ms = ...} with room for more pairs, and a read level if it is not NULL. */
void client_write_options(const struct cli *cli, uint32_t more, struct buffer *params);

enum { CLIENT_ID_BYTES = 33 };
/* For a command: with the same one it takes effect once, however often it is sent. */
void client_make_id(char id[CLIENT_ID_BYTES]);
/* The same for a command ("propose"), with an id, so that client_request() asks again when an answer is
 * lost. NULL: one is made. */
void client_write_command_options(const struct cli *cli, uint32_t more, const char *id,
                                  struct buffer *params);

/* Whichever of these two the method takes. */
void client_write_options_of(const struct cli *cli, const char *method, struct buffer *params);

/* Print a result as -o has it: JSON; or bare text. */
int client_print(const struct cli *cli, struct bytes value);

#endif
