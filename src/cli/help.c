#include "cli/help.h"

#include <stdio.h>
#include <string.h>

enum {
    COLUMNS = 80,
    INDENT_COLUMNS = 2,
    NAME_COLUMNS = 33, /* width of the first column of a row, including its indentation */
};

/* Prints size bytes of text with word wrapping, and ends the line. The cursor is at `column`, and
 * continuation lines are indented by `indent`. The text must end at the end of a word. */
static void print_wrapped(const char *text, size_t size, size_t column, size_t indent)
{
    for (size_t at = 0; at < size;) {
        size_t word = strcspn(text + at, " \n");
        if (column > indent && column + 1 + word > COLUMNS) {
            printf("\n%*s", (int)indent, "");
            column = indent;
        } else if (column > indent) {
            putchar(' ');
            column++;
        }
        printf("%.*s", (int)word, text + at);
        column += word;
        at += word + 1; /* Also skips the separator. */
    }
    putchar('\n');
}

/* Returns true if a line that starts with this character is reflowed. */
static bool is_paragraph_line(char first)
{
    return first != ' ' && first != '\n' && first != 0;
}

void help_text(const char *text)
{
    while (*text != 0) {
        const char *end = text + strcspn(text, "\n");
        while (is_paragraph_line(*text) && *end == '\n' && is_paragraph_line(end[1])) {
            end += 1 + strcspn(end + 1, "\n");
        }
        if (is_paragraph_line(*text)) {
            print_wrapped(text, (size_t)(end - text), 0, 0);
        } else {
            printf("%.*s\n", (int)(end - text), text);
        }
        text = *end == '\n' ? end + 1 : end;
    }
}

void help_row(const char *name, const char *description)
{
    printf("%*s%-*s", INDENT_COLUMNS, "", NAME_COLUMNS - INDENT_COLUMNS, name);
    if (INDENT_COLUMNS + strlen(name) >= NAME_COLUMNS) { /* No space would follow the name. */
        printf("\n%*s", NAME_COLUMNS, "");
    }
    print_wrapped(description, strlen(description), NAME_COLUMNS, NAME_COLUMNS);
}

static void print_flags(const char *heading, const struct flag *flags, size_t count)
{
    printf("\n%s:\n", heading);
    for (size_t i = 0; i < count; i++) {
        const struct flag *f = &flags[i];
        char name[64], letter[8] = "    ";
        if (f->help == NULL) { /* The flag is hidden. */
            continue;
        }
        if (f->letter != 0) {
            snprintf(letter, sizeof letter, "-%c, ", f->letter);
        }
        snprintf(name, sizeof name, "%s--%s %s", letter, f->name,
                 f->value_name != NULL ? f->value_name : "");
        help_row(name, f->help);
    }
}

static void print_actions(const struct cli_action *actions, size_t count)
{
    putchar('\n');
    for (size_t i = 0; i < count; i++) {
        char name[64];
        snprintf(name, sizeof name, "%s %s", actions[i].full, actions[i].arguments);
        help_row(name, actions[i].summary);
    }
    printf("\n"
           "Each subcommand has its own help, e.g. moonkeeper %s --help\n",
           actions[0].full);
}

void help_usage(const struct usage *usage, const struct flag *global_flags, size_t count)
{
    printf("Usage: moonkeeper %s\n\n", usage->synopsis);
    help_text(usage->description);
    if (usage->actions_count > 0) {
        print_actions(usage->actions, usage->actions_count);
    }
    if (usage->flags_count > 0) {
        print_flags("Flags", usage->flags, usage->flags_count);
    }
    print_flags("Global flags", global_flags, count);
}
