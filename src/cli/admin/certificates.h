/* The certificates that HTTPS and gRPC clients need. Both functions report errors on stderr and
 * return the exit code. members is the result of the RPC method "members". */
#ifndef MK_CLI_ADMIN_CERTIFICATES_H
#define MK_CLI_ADMIN_CERTIFICATES_H

#include "base/bytes.h"
#include "cli/cli.h"
#include "net/tls/client_certificate.h"

/* Appends the CA certificates of the members, even if some of them are unreachable. */
int certificates_fetch(const struct cli *cli, struct bytes members, struct buffer *pem);
/* Issues a certificate with cli->token. Writes client.pem, client.key and ca.pem to a directory,
 * which is created if necessary. Omits ca.pem if a member is unreachable. */
int certificates_issue(const struct cli *cli, const struct client_certificate_request *request,
                       struct bytes members, const char *directory);

#endif
