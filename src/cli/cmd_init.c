/* moonkeeper init: the first node of a new cluster. It writes files and starts nothing. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "cli/cli.h"
#include "cli/first_config.h"
#include "daemon/first_start.h"
#include "os/system_entropy.h"
#include "rights/token.h"

enum { DEFAULT_HOSTS = 2, HOURS = 24 };
static const char invitation[] = "init";

/* A token for the other hosts: the cluster begins with it. */
static void invite_others(uint32_t hosts, char secret[TOKEN_SECRET_MAX],
                          struct membership_invitation *out)
{
    uint8_t random[TOKEN_RANDOM_BYTES];
    entropy_fill(system_entropy(), random, sizeof random);
    token_make(random, secret);
    *out = (struct membership_invitation){
        .will_vote = true, .uses = hosts, .end_ms = HOURS * 3600 * 1000};
    memcpy(out->name, invitation, sizeof invitation);
    token_hash(bytes_of_string(secret), out->token);
}

static void say(const struct first_config *f, const struct config *c, const char *secret,
                const char *key, uint32_t hosts)
{
    printf("%s is the first node of the new cluster \"%s\".\n"
           "Its settings: %s\nIts data:     %s\n\n",
           c->id, c->cluster, f->path, f->data_dir);
    first_config_say_how_to_start(f);
    printf("On the other hosts, then the same:\n\n    moonkeeper join %s@%s%s%s\n\n"
           "The token admits %u host%s within %d hours. Use moonkeeper invite to add more.\n",
           secret, c->client, *key != 0 ? "#" : "", key, hosts, hosts == 1 ? "" : "s", HOURS);
}

int cmd_init(struct cli *cli, int argc, char **argv)
{
    struct first_config f = {.port = FIRST_PORT};
    const char *name = FIRST_NODE, *cluster = FIRST_CLUSTER, *port = NULL, *hosts = NULL;
    const struct flag flags[] = {
        {"address", 'a', "IP", "by which the other hosts reach this one", &f.address, NULL},
        {"name", 0, "NAME", "of this node; else " FIRST_NODE, &name, NULL},
        {"cluster", 0, "NAME", "of the cluster; else " FIRST_CLUSTER, &cluster, NULL},
        {"port", 0, "PORT", "for clients, and the next two for nodes and HTTP; else 7117", &port,
         NULL},
        {"hosts", 0, "N", "Number of hosts that may join with the token. Default: 2", &hosts, NULL},
        {"config", 'c', "FILE", "what to write; else /etc/moonkeeper/node.lua", &f.path, NULL},
        {"data-dir", 0, "DIR", "where the data is; else /var/lib/moonkeeper", &f.data_dir, NULL},
        {"insecure", 0, NULL, "without TLS and tokens: the network protects it", NULL, &f.insecure},
    };
    const struct usage usage = {
        .synopsis = "init --address IP",
        .about = "Make this host the first node of a new cluster: write its configuration and its\n"
                 "data directory. Starts nothing, and says what to do next, also on other hosts.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
    };
    int exit_code;
    uint64_t number = FIRST_PORT, hosts_count = DEFAULT_HOSTS;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    if (f.address == NULL) {
        return cli_misuse(cli, "by which address do the other hosts reach this one? --address IP "
                               "(127.0.0.1 for a node that stays alone)");
    }
    if (port != NULL && (!cli_parse_number(port, FIRST_PORT_MAX, &number) || number == 0)) {
        return cli_misuse(cli, "--port: %s is none", port);
    }
    if (hosts != NULL &&
        (!cli_parse_number(hosts, RAFT_MEMBERS_MAX - 1, &hosts_count) || hosts_count == 0)) {
        return cli_misuse(cli, "--hosts must be a number from 1 to %d", RAFT_MEMBERS_MAX - 1);
    }
    if (strcmp(name, invitation) == 0) {
        return cli_misuse(cli, "--name: %s is the name of the token for the other hosts", name);
    }
    struct why why = {""};
    if (membership_check_name(name, &why) != ERR_OK) {
        return cli_misuse(cli, "--name is \"%s\"; %s", name, why.text);
    }
    if (membership_check_name(cluster, &why) != ERR_OK) {
        return cli_misuse(cli, "--cluster is \"%s\"; %s", cluster, why.text);
    }
    f.port = (uint16_t)number;
    struct config config = {0};
    struct membership_invitation others;
    char secret[TOKEN_SECRET_MAX];
    struct buffer key = {0};
    invite_others((uint32_t)hosts_count, secret, &others);
    enum err e = first_config_write(&f, &config, &why);
    if (e == ERR_OK) {
        config.id = alloc_string(name);
        config.cluster = alloc_string(cluster);
        e = config_check(&config, &why);
    }
    e = e != ERR_OK ? e : first_found(&config, &others, &key, &why);
    if (e == ERR_OK) {
        say(&f, &config, secret, buffer_text(&key), others.uses);
    }
    exit_code = e == ERR_OK ? EXIT_OK : cli_fail(cli, e, why.text, NULL);
    buffer_close(&key);
    config_close(&config);
    return exit_code;
}
