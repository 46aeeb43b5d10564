/* moonkeeper version */
#include <stdio.h>

#include "cli/cli.h"

int cmd_version(struct cli *cli, int argc, char **argv)
{
    const struct usage usage = {.synopsis = "version", .description = "Print the version."};
    int exit_code;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    if (cli->output == OUTPUT_JSON) {
        printf("{\"version\":\"%s\"}\n", MK_VERSION);
    } else if (cli->output == OUTPUT_SIMPLE) {
        printf("%s\n", MK_VERSION);
    } else {
        printf("moonkeeper %s\n", MK_VERSION);
    }
    return EXIT_OK;
}
