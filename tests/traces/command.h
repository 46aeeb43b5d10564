/* Interpreter for the trace commands listed in README.md. */
#ifndef MK_TESTS_TRACES_COMMAND_H
#define MK_TESTS_TRACES_COMMAND_H

#include "cluster.h"

/* Executes one command and appends its output or error message to c->out. */
void command_run(struct cluster *c, const char *line);

#endif
