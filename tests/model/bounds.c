#include "bounds.h"

#include <stdlib.h>
#include <string.h>

#include "base/bytes.h"

struct bounds bounds = {
#define X(name, initial, min, max, description) .name = initial,
    SETTING_TABLE(X)
#undef X
};

static const struct setting {
    const char *name;
    uint32_t *value;
    uint32_t initial, min, max;
    const char *description;
} settings[] = {
#define X(name, initial, min, max, description) \
    {#name, &bounds.name, initial, min, max, description},
    SETTING_TABLE(X)
#undef X
};

enum { SETTINGS_COUNT = sizeof settings / sizeof *settings };

static const char *const budget_names[] = {
#define X(kind, name) #name,
    LIMITED_ACTION_TABLE(X)
#undef X
};

static uint8_t *find_budget(struct bytes name)
{
    for (size_t i = 0; i < ACTION_LIMITED_COUNT; i++) {
        if (bytes_is(name, budget_names[i])) {
            return &bounds.budgets.of[i];
        }
    }
    return bytes_is(name, "any") ? &bounds.budgets.any : NULL;
}

bool bounds_parse(const char *argument)
{
    const char *equals = strchr(argument, '=');
    if (equals == NULL) {
        return false;
    }
    const struct bytes name = bytes_of(argument, (size_t)(equals - argument));
    char *end;
    const unsigned long value = strtoul(equals + 1, &end, 10);
    if (end == equals + 1 || *end != '\0') {
        return false;
    }
    for (const struct setting *s = settings; s < settings + SETTINGS_COUNT; s++) {
        if (bytes_is(name, s->name) && value >= s->min && value <= s->max) {
            *s->value = (uint32_t)value;
            return true;
        }
    }
    uint8_t *budget = find_budget(name);
    if (budget == NULL || value > UINT8_MAX) {
        return false;
    }
    *budget = (uint8_t)value;
    return true;
}

void bounds_print_usage(FILE *out)
{
    fprintf(out, "Usage: raft_model NAME=NUMBER...\n\nSettings and their defaults:\n");
    for (const struct setting *s = settings; s < settings + SETTINGS_COUNT; s++) {
        fprintf(out, "  %14s=%-4u %s\n", s->name, s->initial, s->description);
    }
    fprintf(out, "\nBudgets, which are 0 by default:\n ");
    for (size_t i = 0; i < ACTION_LIMITED_COUNT; i++) {
        fprintf(out, " %s", budget_names[i]);
    }
    fprintf(out, " any\n");
}

bool budgets_spend(struct budgets *b, enum action_kind kind)
{
    if ((int)kind >= ACTION_LIMITED_COUNT) {
        return true;
    }
    uint8_t *budget = b->of[kind] > 0 ? &b->of[kind] : &b->any;
    if (*budget == 0) {
        return false;
    }
    --*budget;
    return true;
}

bool budgets_cover(const struct budgets *a, const struct budgets *b)
{
    for (size_t i = 0; i < ACTION_LIMITED_COUNT; i++) {
        if (a->of[i] < b->of[i]) {
            return false;
        }
    }
    return a->any >= b->any;
}
