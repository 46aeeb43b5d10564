#include "sim/sim_programs.h"

#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "wire/writer.h"

enum { FIRST_PID = 1000, FIRST_CAPACITY = 16 };

struct definition {
    struct sim_program program; /* owns its name; its output and errors point into the slices */
    struct slice output, errors;
    LIST_ENTRY(definition) link;
};

/* A call of sim_programs_allow_user(). */
struct permission {
    uint32_t host;
    char *user;
    bool is_allowed;
};

struct sim_programs {
    struct permission *permissions; /* oldest first */
    size_t permissions_count;
    LIST_HEAD(, definition) definitions;
    struct sim_run *runs;
    uint64_t count, capacity; /* of runs */
};

/* Copies a NULL-terminated list. NULL is an empty list. */
static char **copy_strings(const char *const *strings)
{
    size_t count = 0;
    while (strings != NULL && strings[count] != NULL) {
        count++;
    }
    char **copy = alloc_zeroed(count + 1, sizeof *copy);
    for (size_t i = 0; i < count; i++) {
        copy[i] = alloc_string(strings[i]);
    }
    return copy;
}

static void free_strings(char **strings)
{
    for (size_t i = 0; strings != NULL && strings[i] != NULL; i++) {
        free(strings[i]);
    }
    free(strings);
}

void sim_command_init(struct sim_command *command, const struct process_spec *spec)
{
    *command = (struct sim_command){.argv = copy_strings(spec->argv),
                                    .env = copy_strings(spec->env),
                                    .user = spec->user != NULL ? alloc_string(spec->user) : NULL,
                                    .has_input = spec->input};
}

void sim_command_close(struct sim_command *command)
{
    free_strings(command->argv);
    free_strings(command->env);
    free(command->user);
}

struct sim_programs *sim_programs_new(void)
{
    struct sim_programs *all = NEW(struct sim_programs);
    LIST_INIT(&all->definitions);
    return all;
}

static void definition_free(struct definition *d)
{
    free((void *)(uintptr_t)d->program.name);
    slice_close(&d->output);
    slice_close(&d->errors);
    free(d);
}

void sim_programs_free(struct sim_programs *all)
{
    if (all == NULL) {
        return;
    }
    for (struct definition *d = LIST_FIRST(&all->definitions), *next; d != NULL; d = next) {
        next = LIST_NEXT(d, link);
        definition_free(d);
    }
    for (uint64_t i = 0; i < all->count; i++) {
        free(all->runs[i].name);
        free(all->runs[i].arguments);
        free(all->runs[i].user);
        free_strings(all->runs[i].env);
        buffer_close(&all->runs[i].input);
    }
    for (size_t i = 0; i < all->permissions_count; i++) {
        free(all->permissions[i].user);
    }
    free(all->permissions);
    free(all->runs);
    free(all);
}

void sim_programs_allow_user(struct sim_programs *all, uint32_t host, const char *user,
                             bool is_allowed)
{
    all->permissions =
        alloc_resize(all->permissions, all->permissions_count + 1, sizeof *all->permissions);
    all->permissions[all->permissions_count++] =
        (struct permission){.host = host, .user = alloc_string(user), .is_allowed = is_allowed};
}

bool sim_programs_is_user_allowed(const struct sim_programs *all, uint32_t host, const char *user)
{
    for (size_t i = all->permissions_count; i-- > 0;) {
        const struct permission *p = &all->permissions[i];
        if ((p->host == host || p->host == SIM_EVERY_HOST) && strcmp(p->user, user) == 0) {
            return p->is_allowed;
        }
    }
    return false;
}

static struct definition *find_definition(const struct sim_programs *all, uint32_t host,
                                          const char *name)
{
    struct definition *d;
    LIST_FOREACH (d, &all->definitions, link) {
        if (d->program.host == host && strcmp(d->program.name, name) == 0) {
            return d;
        }
    }
    return NULL;
}

void sim_programs_define(struct sim_programs *all, const struct sim_program *program)
{
    struct definition *old = find_definition(all, program->host, program->name);
    struct definition *d = NEW(struct definition);
    d->program = *program;
    d->program.name = alloc_string(program->name);
    d->output = slice_copy(program->output);
    d->errors = slice_copy(program->errors);
    d->program.output = slice_bytes(d->output);
    d->program.errors = slice_bytes(d->errors);
    LIST_INSERT_HEAD(&all->definitions, d, link);
    if (old != NULL) {
        LIST_REMOVE(old, link);
        definition_free(old);
    }
}

const struct sim_program *sim_programs_find(const struct sim_programs *all, uint32_t host,
                                            const char *name)
{
    const struct definition *d = find_definition(all, host, name);
    if (d == NULL) {
        d = find_definition(all, SIM_EVERY_HOST, name);
    }
    return d != NULL ? &d->program : NULL;
}

static char *join_words(const char *const *words)
{
    struct buffer text = {0};
    for (size_t i = 0; words[i] != NULL; i++) {
        if (i > 0) {
            buffer_add_u8(&text, ' ');
        }
        buffer_add(&text, words[i], strlen(words[i]));
    }
    char *joined = alloc_string(buffer_text(&text));
    buffer_close(&text);
    return joined;
}

uint64_t sim_programs_begin(struct sim_programs *all, uint32_t host,
                            const struct sim_command *command, uint64_t token, uint64_t now_us)
{
    const char *const *argv = (const char *const *)command->argv;
    ARRAY_MAKE_ROOM(all->runs, all->count, all->capacity, FIRST_CAPACITY);
    all->runs[all->count] =
        (struct sim_run){.host = host,
                         .number = FIRST_PID + all->count,
                         .name = alloc_string(argv[0]),
                         .arguments = join_words(argv + 1),
                         .user = command->user != NULL ? alloc_string(command->user) : NULL,
                         .env = copy_strings((const char *const *)command->env),
                         .has_open_input = command->has_input,
                         .token = token,
                         .started_us = now_us};
    return all->count++;
}

void sim_programs_write_input(struct sim_programs *all, uint64_t run, struct bytes data)
{
    ASSERT(run < all->count);
    buffer_add_bytes(&all->runs[run].input, data);
}

void sim_programs_close_input(struct sim_programs *all, uint64_t run)
{
    ASSERT(run < all->count);
    all->runs[run].has_open_input = false;
}

void sim_programs_end(struct sim_programs *all, uint64_t run, int status, uint64_t now_us)
{
    ASSERT(run < all->count);
    struct sim_run *r = &all->runs[run];
    ASSERT(!r->ended);
    r->ended = true;
    r->has_open_input = false;
    r->ended_us = now_us;
    r->status = status;
}

void sim_programs_call_handler(struct sim_programs *all, uint64_t run,
                               const struct mock_handler *handler, char *const *argv,
                               struct sim_run_waiter waiter)
{
    ASSERT(run < all->count);
    if (handler->submit == NULL) {
        return;
    }
    uint32_t count = 0;
    while (argv[count] != NULL) {
        count++;
    }
    struct buffer input = {0};
    write_array(&input, count);
    for (uint32_t i = 0; i < count; i++) {
        write_text(&input, argv[i]);
    }
    all->runs[run].waiter = waiter;
    const struct mock_call call = {.handler_id = handler->id,
                                   .number = run,
                                   .host = all->runs[run].host,
                                   .input = buffer_bytes(&input)};
    handler->submit(handler->ctx, &call);
    buffer_close(&input);
}

bool sim_programs_resolve(struct sim_programs *all, uint64_t run, const struct sim_program *result)
{
    if (run >= all->count || all->runs[run].waiter.resume == NULL) {
        return false;
    }
    const struct sim_run_waiter waiter = all->runs[run].waiter;
    all->runs[run].waiter = (struct sim_run_waiter){0};
    if (!all->runs[run].ended) {
        waiter.resume(waiter.ctx, result);
    }
    return true;
}

uint64_t sim_programs_runs(const struct sim_programs *all)
{
    return all->count;
}

const struct sim_run *sim_programs_run(const struct sim_programs *all, uint64_t run)
{
    ASSERT(run < all->count);
    return &all->runs[run];
}
