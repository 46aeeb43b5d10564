/* Formats help text for an 80-column terminal. */
#ifndef MK_CLI_HELP_H
#define MK_CLI_HELP_H

#include "cli/cli.h"

/* Prints text with reflowed paragraphs. Indented and empty lines are preserved. */
void help_text(const char *text);
/* Prints a name and its description in two columns. */
void help_row(const char *name, const char *description);
/* Prints the help for a subcommand, including its actions and the global flags. */
void help_usage(const struct usage *usage, const struct flag *global_flags, size_t count);

/* Receives the declaration of a subcommand in place of its --help output. See struct cli. */
struct help_visitor {
    /* Takes the arguments of help_usage(), which are valid only during the call. */
    void (*on_usage)(void *ctx, const struct usage *usage, const struct flag *global_flags,
                     size_t count);
    void *ctx;
};

#endif
