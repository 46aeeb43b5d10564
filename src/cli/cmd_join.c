/* moonkeeper join: this host is to be a node of a cluster that is there. It writes files; the first
 * start shows the token. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "cli/cli.h"
#include "cli/first_config.h"
#include "cli/node_config.h"
#include "cli/paths.h"
#include "daemon/first_start.h"
#include "net/address.h"
#include "rights/token.h"
#include "wire/membership.h"

/* Finds the local address that the kernel would use to reach a destination. Sends no packets. */
static bool find_source_address(const struct socket_address *to, struct socket_address *from)
{
    int fd = socket(to->storage.ss_family, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    if (fd < 0) {
        return false;
    }
    from->size = sizeof from->storage;
    bool found = connect(fd, (const struct sockaddr *)&to->storage, to->size) == 0 &&
                 getsockname(fd, (struct sockaddr *)&from->storage, &from->size) == 0;
    close(fd);
    return found;
}

/* The address that this host has on the way to the first node of the token. */
static enum err find_own_address(const char *token, char out[ADDRESS_TEXT_MAX], struct why *why)
{
    struct bytes nodes = token_nodes(bytes_of_string(token));
    char text[ADDRESS_TEXT_MAX];
    struct address other, own;
    struct address_list to;
    struct socket_address from;
    const uint8_t *comma = nodes.size > 0 ? memchr(nodes.data, ',', nodes.size) : NULL;
    snprintf(text, sizeof text, "%.*s",
             (int)(comma != NULL ? (size_t)(comma - nodes.data) : nodes.size),
             (const char *)nodes.data);
    enum err e = address_parse(text, FIRST_PORT, &other, why);
    e = e != ERR_OK ? e : address_resolve(&other, &to, why);
    if (e != ERR_OK) {
        return e;
    }
    bool found = false;
    for (uint32_t i = 0; i < to.count && !found; i++) {
        found = find_source_address(&to.at[i], &from);
    }
    if (!found) {
        return err_why(
            why, ERR_UNREACHABLE,
            "there is no way to %s from here; say by which address others reach this host: "
            "--address IP",
            text);
    }
    char whole[ADDRESS_TEXT_MAX];
    enum err known = address_parse(socket_address_text(&from, whole), 0, &own, why);
    snprintf(out, ADDRESS_TEXT_MAX, "%s", own.host);
    return known;
}

static enum err prepare_new_node(struct first_config f, const char *token, const char *name,
                                 struct why *why)
{
    struct config config = {0};
    char own[ADDRESS_TEXT_MAX];
    enum err e = name != NULL ? membership_check_name(name, why) : ERR_OK;
    if (e == ERR_OK && f.address == NULL) {
        e = find_own_address(token, own, why);
        f.address = own;
    }
    e = e != ERR_OK ? e : first_config_write(&f, &config, why);
    e = e != ERR_OK ? e : first_expect(f.data_dir, token, name, why);
    if (e == ERR_OK) {
        printf("This host joins the cluster when its node starts for the first time.\n"
               "Its settings: %s\nIts data:     %s\n\n",
               f.path, f.data_dir);
        first_config_say_how_to_start(&f);
    }
    config_close(&config);
    return e;
}

static enum err refresh_member(const struct first_config *f, const char *token, struct why *why)
{
    struct config config = {0};
    enum err e = node_config_load(f->path, f->data_dir, &config, why);
    e = e != ERR_OK ? e : paths_become_owner(config.data_dir, why);
    e = e != ERR_OK ? e : first_refresh(&config, token, why);
    if (e == ERR_OK) {
        printf("Updated the member list of %s. Start the node.\n", config.id);
    }
    config_close(&config);
    return e;
}

int cmd_join(struct cli *cli, int argc, char **argv)
{
    struct first_config f = {.port = FIRST_PORT};
    const char *name = NULL, *port = NULL;
    bool refresh = false;
    const struct flag flags[] = {
        {"address", 'a', "IP", "by which the others reach this host, if it has several", &f.address,
         NULL},
        {"name", 0, "NAME", "of this node; else the cluster gives it one, like n2", &name, NULL},
        {"port", 0, "PORT", "for clients, and the next two for nodes and HTTP; else 7117", &port,
         NULL},
        {"config", 'c', "FILE", "what to write; else /etc/moonkeeper/node.lua", &f.path, NULL},
        {"data-dir", 0, "DIR", "where the data is; else /var/lib/moonkeeper", &f.data_dir, NULL},
        {"insecure", 0, NULL, "without TLS and tokens, as the others", NULL, &f.insecure},
        {"refresh", 0, NULL, "Update the member list of a stopped member, keeping its data", NULL,
         &refresh},
    };
    const struct usage usage = {
        .synopsis = "join TOKEN",
        .about =
            "Make this host a node of the cluster that the token is from (moonkeeper invite):\n"
            "write its configuration and its data directory. Starts nothing. At the first start\n"
            "the node shows the token, and becomes a voter once it has caught up.\n"
            "\n"
            "TOKEN may be \"-\" for what stdin has: arguments of programs can be seen by others.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_min = 1,
        .arguments_max = 1,
    };
    int exit_code;
    uint64_t number = FIRST_PORT;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    if (port != NULL && (!cli_parse_number(port, FIRST_PORT_MAX, &number) || number == 0)) {
        return cli_misuse(cli, "--port: %s is none", port);
    }
    if (refresh && (f.address != NULL || name != NULL || port != NULL || f.insecure)) {
        return cli_misuse(cli, "--refresh can be combined only with --config and --data-dir");
    }
    f.port = (uint16_t)number;
    struct buffer token = {0};
    struct why why = {""};
    if ((exit_code = cli_argument(cli, argv[0], &token)) != EXIT_OK) {
        return exit_code;
    }
    while (token.size > 0 && strchr(" \n\r\t", token.data[token.size - 1]) != NULL) {
        token.size--;
    }
    enum err e =
        token_nodes(buffer_bytes(&token)).size > 0
            ? ERR_OK
            : err_why(&why, ERR_INVALID,
                      "that is no token of moonkeeper invite, which names the nodes to ask");
    if (e == ERR_OK) {
        e = refresh ? refresh_member(&f, buffer_text(&token), &why)
                    : prepare_new_node(f, buffer_text(&token), name, &why);
    }
    exit_code = e == ERR_OK ? EXIT_OK : cli_fail(cli, e, why.text, NULL);
    buffer_close(&token);
    return exit_code;
}
