/* Exposes mock programs (sim/sim_programs.h) to scenarios. */
#include <signal.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/min.h"
#include "scenario/sim/internal.h"
#include "sim/sim_exec.h"
#include "sim/sim_programs.h"
#include "wire/map.h"
#include "wire/writer.h"

enum { US_PER_MS = 1000 };

static struct sim_program convert_program(const struct target_program *p)
{
    struct sim_program program = {
        .name = p->name,
        .host = p->node != 0 ? p->node - 1 : SIM_EVERY_HOST,
        .run = {.min_us = p->run_min_us, .max_us = p->run_max_us + 1}, /* half-open */
        .forever = p->forever,
        .code = p->code,
        .output = p->output,
        .errors = p->errors,
        .stopping = SIM_STOP_TERMINATES,
        .stop_us = p->stop_us,
        .handler = p->handler,
    };
    if (p->ignores_stop) {
        program.stopping = SIM_STOP_IGNORES;
    } else if (p->handles_stop) {
        program.stopping = SIM_STOP_EXITS;
    }
    return program;
}

bool target_sim_program_result(struct target *target, uint64_t run,
                               const struct target_program *result)
{
    const struct sim_program program = convert_program(result);
    return sim_programs_resolve(cluster_programs(target_sim_of(target)->cluster), run, &program);
}

void target_sim_program(struct target *target, const struct target_program *p)
{
    const struct sim_program program = convert_program(p);
    sim_programs_define(cluster_programs(target_sim_of(target)->cluster), &program);
}

void target_sim_fail_runs(struct target *target, uint32_t node, const char *name)
{
    sim_exec_fail_runs(target_sim_process(target_sim_of(target), node), name);
}

void target_sim_allow_user(struct target *target, uint32_t node, const char *user, bool is_allowed)
{
    sim_programs_allow_user(cluster_programs(target_sim_of(target)->cluster),
                            node != 0 ? node - 1 : SIM_EVERY_HOST, user, is_allowed);
}

static void write_ms(struct buffer *out, const char *key, uint64_t time_us)
{
    write_text(out, key);
    write_f64(out, (double)time_us / (double)US_PER_MS);
}

/* Writes one field. status is an exit code or a negated signal number. */
static void write_status(struct buffer *out, int status)
{
    if (status >= 0) {
        write_text(out, "code");
        write_i64(out, status);
    } else {
        const char *name = sigabbrev_np(-status);
        write_text(out, "signal");
        write_text(out, name != NULL ? name : "?");
    }
}

/* Returns true if a later entry of the list has the name of the first one. */
static bool is_overridden(char *const *env)
{
    const size_t prefix_size = strcspn(env[0], "=") + 1; /* "NAME=" */
    for (size_t i = 1; env[i] != NULL; i++) {
        if (strncmp(env[i], env[0], prefix_size) == 0) {
            return true;
        }
    }
    return false;
}

static int compare_strings(const void *a, const void *b)
{
    return strcmp(*(const char *const *)a, *(const char *const *)b);
}

/* Sorts the variables, because their order comes from a Lua table and differs between runs. */
static void write_environment(struct buffer *out, char *const *env)
{
    const char **variables = NULL;
    uint32_t count = 0;
    for (size_t i = 0; env[i] != NULL; i++) {
        if (!is_overridden(env + i)) {
            variables = alloc_resize(variables, count + 1, sizeof *variables);
            variables[count++] = env[i];
        }
    }
    if (variables != NULL) {
        qsort(variables, count, sizeof *variables, compare_strings);
    }
    write_map(out, count);
    for (uint32_t i = 0; i < count; i++) {
        size_t name_size = strcspn(variables[i], "=");
        write_str(out, bytes_of(variables[i], name_size));
        write_bin(out, bytes_of_string(variables[i] + name_size + 1));
    }
    free(variables);
}

static void write_run(struct buffer *out, const struct sim_run *run)
{
    struct open_map map = map_begin(out);
    write_text(out, "node");
    write_u64(out, run->host + 1);
    write_text(out, "name");
    write_text(out, run->name);
    write_text(out, "arguments");
    write_text(out, run->arguments);
    write_text(out, "env");
    write_environment(out, run->env);
    write_text(out, "stdin");
    write_bin(out, buffer_bytes(&run->input));
    write_bool_field(out, "stdin_closed", !run->has_open_input);
    write_text(out, "pid");
    write_u64(out, run->number);
    write_ms(out, "started_ms", run->started_us);
    if (run->user != NULL) {
        write_text_field(out, "user", run->user);
    }
    if (run->token != 0) {
        write_text(out, "token");
        write_u64(out, run->token);
    }
    if (run->ended) {
        write_ms(out, "ended_ms", run->ended_us);
        write_status(out, run->status);
    }
    map_end(map);
}

void target_sim_programs(struct target *target, const struct run_filter *filter, struct buffer *out)
{
    const struct sim_programs *all = cluster_programs(target_sim_of(target)->cluster);
    uint64_t end = min_u64(filter->end, sim_programs_runs(all));
    struct buffer runs = {0};
    uint32_t count = 0;
    for (uint64_t i = filter->first; i < end; i++) {
        if (filter->name == NULL || bytes_is(*filter->name, sim_programs_run(all, i)->name)) {
            write_run(&runs, sim_programs_run(all, i));
            count++;
        }
    }
    write_array(out, count);
    buffer_add_bytes(out, buffer_bytes(&runs));
    buffer_close(&runs);
}
