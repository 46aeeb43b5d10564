/* moonkeeper certificates: exports the node certificates for HTTPS clients. */
#include <stdio.h>

#include "cli/cli.h"
#include "cli/client/client.h"
#include "net/rpc/client.h"
#include "wire/membership.h"
#include "wire/view.h"

/* Fetches a member's certificate from the TLS handshake, which needs no token. */
static enum err fetch_certificate(const struct cli *cli, struct bytes member, struct buffer *pem,
                                  struct errmsg *errmsg)
{
    char text[MEMBER_ADDRESS_MAX + 1], key[TLS_HASH_TEXT_MAX];
    struct address address;
    struct tls_hashes trusted = {{0}};
    struct rpc_client *client = NULL;
    if (*view_text(member, "key", key, sizeof key) == 0) {
        return err_format(errmsg, ERR_NOT_FOUND, "%s has no key because it does not use TLS",
                          view_text(member, "id", text, sizeof text));
    }
    view_text(member, "client", text, sizeof text);
    enum err e = address_parse(text, 0, &address, errmsg);
    e = e != ERR_OK ? e : tls_hashes_add(&trusted, key, errmsg);
    e = e != ERR_OK ? e
                    : rpc_client_open(&address, (struct rpc_client_keys){.trusted = &trusted},
                                      cli->timeout_ms * 1000, &client, errmsg);
    if (e == ERR_OK && !rpc_client_certificate(client, pem)) {
        e = err_format(errmsg, ERR_UNREACHABLE, "%s presented no certificate", text);
    }
    rpc_client_close(client);
    tls_hashes_close(&trusted);
    return e;
}

int cmd_certificates(struct cli *cli, int argc, char **argv)
{
    const struct usage usage = {
        .synopsis = "certificates",
        .description =
            "Print the certificates of all nodes, for use by HTTPS clients:\n\n"
            "    moonkeeper certificates > nodes.pem\n"
            "    curl --cacert nodes.pem https://10.0.0.1:7119/status\n\n"
            "The certificates do not expire and remain valid if node names or addresses change.",
    };
    int exit_code;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    struct buffer status = {0}, pem = {0};
    exit_code = client_request(cli, "status", bytes_of(NULL, 0), &status);
    struct bytes members = view_get(buffer_bytes(&status), "members");
    for (uint32_t i = 0; i < view_count(members); i++) {
        struct errmsg errmsg = {""};
        enum err e = fetch_certificate(cli, view_at(members, i), &pem, &errmsg);
        int code = e == ERR_OK
                       ? EXIT_OK
                       : cli_fail(cli, e, errmsg.text,
                                  e == ERR_NOT_FOUND ? NULL
                                                     : "again when the node is running; the other "
                                                       "certificates are still printed");
        exit_code = exit_code != EXIT_OK ? exit_code : code;
    }
    fputs(buffer_text(&pem), stdout);
    buffer_close(&pem);
    buffer_close(&status);
    return exit_code;
}
