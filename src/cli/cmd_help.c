/* moonkeeper help: prints the overview, a topic, or the help of a subcommand. */
#include <stdio.h>
#include <string.h>

#include "cli/cli.h"
#include "cli/client/client.h"
#include "cli/topics.h"
#include "wire/writer.h"

static void print_overview(void)
{
    puts("moonkeeper: a coordination node that you script in Lua.\n\n"
         "Usage: moonkeeper COMMAND [flags]");
    for (size_t i = 0; i < cli_subcommands_count; i++) {
        /* The rows of a group share one string, so comparing the pointers suffices. */
        if (i == 0 || cli_subcommands[i].group != cli_subcommands[i - 1].group) {
            printf("\n%s:\n", cli_subcommands[i].group);
        }
        printf("  %-36s %s\n", cli_subcommands[i].synopsis, cli_subcommands[i].summary);
    }
    puts("\n"
         "Global flags:  -e HOST:PORT,...  -o table|json|simple  --timeout TIME\n"
         "Flags can also be set in the environment, e.g. MOONKEEPER_ENDPOINTS.\n"
         "Most cannot be repeated, so a wrapper should set its defaults there.\n"
         "A TIME has the unit ms, s, m, h or d. A number without a unit is refused\n"
         "from 1 to 999, and above that means milliseconds.\n"
         "Run moonkeeper COMMAND --help for details.\n");
    for (size_t i = 0; i < topics_count; i++) {
        printf("moonkeeper help %-11s %s\n", topics[i].name, topics[i].summary);
    }
    puts("\n"
         "Start a local cluster:  moonkeeper dev --nodes 3 [script.lua]\n"
         "Run a demonstration:    moonkeeper demo");
}

/* Prints the summary of the given subcommand, or of all if it is NULL. */
static void print_json(const struct cli *cli, const struct cli_subcommand *only)
{
    struct buffer out = {0};
    struct open_map map = map_begin(&out);
    for (size_t i = 0; i < cli_subcommands_count; i++) {
        if (only == NULL || only == &cli_subcommands[i]) {
            write_text_field(&out, cli_subcommands[i].name, cli_subcommands[i].summary);
        }
    }
    client_print_json_take(cli, map);
}

static const struct cli_subcommand *find_subcommand(const char *name)
{
    for (size_t i = 0; i < cli_subcommands_count; i++) {
        if (strcmp(cli_subcommands[i].name, name) == 0) {
            return &cli_subcommands[i];
        }
    }
    return NULL;
}

/* Returns true for `help` and `help COMMAND`, without flags. */
static bool is_plain_request(int argc, char **argv)
{
    return argc < 2 || (argc == 2 && argv[1][0] != '-' && topic_find(argv[1]) == NULL);
}

int cmd_help(struct cli *cli, int argc, char **argv)
{
    const struct usage usage = {.synopsis = "help [COMMAND [ACTION]|TOPIC]",
                                .description = "Show help for a command or topic.",
                                .arguments_max = 2};
    int exit_code = EXIT_OK;
    /* cli_parse() fails on an invalid environment variable, which must not prevent plain help. */
    bool must_parse = !is_plain_request(argc, argv);
    /* The word is saved first, because cli_parse() rearranges argv. */
    char *word = cli_hoist_subcommand(argc, argv) != NULL ? argv[1] : NULL;
    const int count = must_parse ? cli_parse(cli, argc, argv, &usage, &exit_code) : 0;
    if (count < 0) {
        return exit_code;
    }
    const struct cli_subcommand *command = word != NULL ? find_subcommand(word) : NULL;
    if (word != NULL && command == NULL) {
        const struct topic *topic = topic_find(word);
        return topic != NULL ? topic_print(cli, topic) : cli_unknown_subcommand(cli, word);
    }
    if (cli->output == OUTPUT_JSON) {
        print_json(cli, command);
    } else if (command == NULL || command->run == cmd_help) {
        print_overview();
    } else {
        /* The flag precedes the action, so that no action can turn it into an operand. */
        char help[] = "--help";
        char *action = count == 2 ? argv[1] : NULL;
        char *args[] = {word, help, action, NULL};
        cli->subcommand = command->name;
        return command->run(cli, action != NULL ? 3 : 2, args);
    }
    return EXIT_OK;
}
