/* moonkeeper help */
#include <stdio.h>
#include <string.h>

#include "cli/cli.h"
#include "cli/topics.h"

static void print_overview(void)
{
    puts("moonkeeper: a coordination node that you script in Lua.\n\n"
         "Usage: moonkeeper COMMAND [flags]");
    for (size_t i = 0; i < cli_subcommands_count; i++) {
        if (i == 0 || cli_subcommands[i].group != cli_subcommands[i - 1].group) {
            printf("\n%s:\n", cli_subcommands[i].group);
        }
        printf("  %-36s %s\n", cli_subcommands[i].synopsis, cli_subcommands[i].summary);
    }
    puts("\n"
         "Global flags:  -e HOST:PORT,...  -o table|json|simple  --timeout TIME\n"
         "Flags can also be set in the environment, e.g. MOONKEEPER_ENDPOINTS.\n"
         "Run moonkeeper COMMAND --help for details.\n");
    for (size_t i = 0; i < topics_count; i++) {
        printf("moonkeeper help %-11s %s\n", topics[i].name, topics[i].summary);
    }
    puts("\n"
         "Start a local cluster:  moonkeeper dev --nodes 3 [script.lua]\n"
         "Run a demonstration:    moonkeeper demo");
}

int cmd_help(struct cli *cli, int argc, char **argv)
{
    char *word = cli_hoist_subcommand(argc, argv) != NULL ? argv[1] : NULL;
    const struct topic *topic = NULL;
    if (word != NULL && strcmp(word, "help") != 0) {
        for (size_t i = 0; i < cli_subcommands_count; i++) {
            if (strcmp(cli_subcommands[i].name, word) == 0) {
                char help[] = "--help";
                char *args[] = {word, help, NULL};
                cli->subcommand = cli_subcommands[i].name;
                return cli_subcommands[i].run(cli, 2, args);
            }
        }
        topic = topic_find(word);
        if (topic == NULL) {
            return cli_unknown_subcommand(cli, word);
        }
    }
    const struct usage usage = {.synopsis = "help [COMMAND|TOPIC]",
                                .description = "Show help for a command or topic.",
                                .arguments_max = 1};
    int exit_code;
    /* Without arguments, the overview is printed even if the environment is invalid. */
    if (argc > 1 && cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    if (topic != NULL) {
        return topic_print(cli, topic);
    }
    print_overview();
    return EXIT_OK;
}
