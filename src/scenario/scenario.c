/* Reads scenario files, and passes results from child processes to the runner. */
#include "scenario/scenario.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "os/read_file.h"
#include "scenario/file.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum { FILE_MAX_BYTES = 4 << 20 };

enum err scenario_file_read(const char *path, struct buffer *text, struct errmsg *errmsg)
{
    return read_file(path, FILE_MAX_BYTES, text, errmsg);
}

enum err scenario_file_write(const char *path, struct bytes text, struct errmsg *errmsg)
{
    FILE *file = fopen(path, "wb");
    if (file != NULL) {
        bool is_complete = text.size == 0 || fwrite(text.data, 1, text.size, file) == text.size;
        if (fclose(file) == 0 && is_complete) {
            return ERR_OK;
        }
    }
    return err_format(errmsg, err_from_errno(errno), "cannot write %s: %s", path, strerror(errno));
}

void scenario_file_close(struct scenario_file *file)
{
    for (uint32_t i = 0; i < file->count; i++) {
        free(file->cases[i].name);
    }
    free(file->cases);
    free(file->path);
    buffer_close(&file->text);
    free(file->load_error);
    free(file->load_error_where);
    *file = (struct scenario_file){0};
}

/* Initializer for an array of the buffers that a child process sends, in their order. */
#define SENT_BUFFERS(r)                                                \
    {&(r)->message, &(r)->where,    &(r)->trace,       &(r)->timeline, \
     &(r)->log,     &(r)->coverage, &(r)->recordings,  &(r)->faults,   \
     &(r)->actions, &(r)->notes,    &(r)->exploration, &(r)->checks}

void scenario_result_close(struct scenario_result *r)
{
    struct buffer *buffers[] = SENT_BUFFERS(r);
    for (size_t i = 0; i < sizeof buffers / sizeof buffers[0]; i++) {
        buffer_close(buffers[i]);
    }
    buffer_close(&r->schedule);
    *r = (struct scenario_result){0};
}

int scenario_run_as_job(const struct scenario_run *run, int pipe_end)
{
    struct scenario_result result;
    scenario_run(run, &result);
    struct buffer out = {0};
    write_u64(&out, (uint64_t)result.outcome);
    write_u64(&out, result.simulated_us);
    write_u64(&out, result.trace_hash);
    const struct buffer *buffers[] = SENT_BUFFERS(&result);
    for (size_t i = 0; i < sizeof buffers / sizeof buffers[0]; i++) {
        write_bin(&out, buffer_bytes(buffers[i]));
    }
    bool is_written = jobs_write(pipe_end, buffer_bytes(&out));
    buffer_close(&out);
    scenario_result_close(&result);
    return is_written ? 0 : 1;
}

/* Errors: INVALID, TRUNCATED. */
static enum err decode_result(struct bytes data, struct scenario_result *out)
{
    *out = (struct scenario_result){0};
    struct reader r = reader_of(data);
    out->outcome = (enum scenario_outcome)read_u32_max(&r, SCENARIO_SKIPPED);
    out->simulated_us = read_u64(&r);
    out->trace_hash = read_u64(&r);
    struct buffer *buffers[] = SENT_BUFFERS(out);
    for (size_t i = 0; i < sizeof buffers / sizeof buffers[0]; i++) {
        buffer_add_bytes(buffers[i], read_bin(&r, data.size));
    }
    enum err err = reader_end(&r);
    if (err != ERR_OK) {
        scenario_result_close(out);
    }
    return err;
}

/* Builds a failure result for a child that exited without reporting. */
static void describe_abnormal_exit(const struct jobs_result *end, uint64_t limit_ms,
                                   struct scenario_result *out)
{
    *out = (struct scenario_result){.outcome = SCENARIO_FAILED};
    if (end->timed_out) {
        buffer_add_format(&out->message, "test was killed after %" PRIu64 " s of real time",
                          limit_ms / 1000);
    } else if (end->signal != 0) {
        buffer_add_format(&out->message, "test process was terminated by signal %d (%s)",
                          end->signal, strsignal(end->signal));
    } else {
        buffer_add_format(&out->message, "test process exited with code %d", end->exit_code);
    }
    buffer_add_bytes(&out->log, end->errors);
}

bool scenario_result_of_job(const struct scenario_run *run, const struct jobs_result *end,
                            uint64_t limit_ms, struct scenario_result *out)
{
    bool is_normal =
        end->signal == 0 && !end->timed_out && decode_result(end->result, out) == ERR_OK;
    if (!is_normal) {
        describe_abnormal_exit(end, limit_ms, out);
    }
    out->seed = run->seed;
    if (run->schedule != NULL) {
        buffer_add_bytes(&out->schedule, bytes_of_string(run->schedule));
    }
    return is_normal;
}
