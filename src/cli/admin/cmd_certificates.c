/* moonkeeper certificates: exports the node certificates for HTTPS clients. */
#include <stdio.h>

#include "cli/admin/certificates.h"
#include "cli/cli.h"
#include "cli/client/client.h"
#include "wire/writer.h"

int cmd_certificates(struct cli *cli, int argc, char **argv)
{
    const struct usage usage = {
        .synopsis = "certificates",
        .description =
            "Print the certificates of all nodes, for use by HTTPS clients:\n\n"
            "    moonkeeper certificates > nodes.pem\n"
            "    curl --cacert nodes.pem https://10.0.0.1:7119/status\n\n"
            "The certificates do not expire. Each is valid for any IP address, but only for the\n"
            "DNS names of its node. Export them again after a membership change, and before\n"
            "clients use a new DNS name.",
    };
    int exit_code;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    struct buffer members = {0}, pem = {0};
    exit_code = client_request(cli, "members", bytes_of(NULL, 0), &members);
    if (exit_code == EXIT_OK) {
        exit_code = certificates_fetch(cli, buffer_bytes(&members), &pem);
    }
    /* Even after an error, pem contains the certificates of the members that were reachable. */
    if (cli->output != OUTPUT_JSON) {
        fputs(buffer_text(&pem), stdout);
    } else if (pem.size > 0) {
        struct buffer out = {0};
        struct open_map map = map_begin(&out);
        write_text_field(&out, "pem", buffer_text(&pem));
        client_print_json_take(cli, map);
    }
    buffer_close(&pem);
    buffer_close(&members);
    return exit_code;
}
