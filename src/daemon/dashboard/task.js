// The view of one task: its arguments, its result and the end of its output.
import { attempt, queryJobs } from "./api.js";
import { orUnknown, recordGaps } from "./gaps.js";
import { decode } from "./msgpack.js";
import { commandLine, confirmState, outputBlock, prefixFlag, prefixOf } from "./records.js";
import { describeProgress } from "./tasks.js";
import {
  command, formatTime, heading, link, muted, note, operands, panel, tiles, toneOf, unlessFailed, valueBlock,
} from "./widgets.js";

// Any client can submit packed_args, so it may be invalid.
function packedBlock(packed) {
  try {
    return valueBlock(decode(packed));
  } catch (error) {
    if (!(error instanceof RangeError)) throw error;
    return note("The arguments cannot be decoded.");
  }
}

function argumentBlock({ args, packed_args: packed }) {
  if (packed !== undefined) return packedBlock(packed);
  return args === undefined ? note("The task has no arguments.") : valueBlock(args);
}

function describeTask(run, cluster, params) {
  const suggest = (label, action) =>
    command(label, "tasks", action, ...prefixFlag(params, "tasks"), ...operands(run.id));
  const state = confirmState(run.state, run.node, cluster);
  const progress = describeProgress(run, params);
  return [
    tiles(
      ["State", state, run.ended_ms && `since ${formatTime(run.ended_ms)}`, toneOf(state)],
      ["Kind", link(run.kind, "tasks", { tasks: params.tasks, kind: run.kind }),
        `submitted ${formatTime(run.submitted_ms)}`],
      ["Node", run.node],
      ["Attempt", run.attempt]),
    panel("Result", [progress && note(progress), run.result !== undefined && valueBlock(run.result)], {
      commands: [
        suggest("Show all fields", "show"),
        ["queued", "running"].includes(run.state) && suggest("Cancel", "cancel"),
        run.state === "failed" && suggest("Retry", "retry"),
      ],
    }),
    run.argv && panel("Command", valueBlock(commandLine(run.argv))),
    panel("Arguments", argumentBlock(run)),
    run.attempt > 0 && panel("Output", run.output ? outputBlock(run.output) : note("No output is stored."), {
      aside: run.output && muted("the end"),
      commands: [suggest("Print all of it", "logs")],
    }),
  ];
}

export const task = {
  tab: "Work",
  load: (params) => attempt(queryJobs("run", { queue: prefixOf(params, "tasks"), id: params.id })),
  render: (result, cluster, params) => [
    heading(link("Work", "work", { tasks: params.tasks }), link("Tasks", "tasks", { tasks: params.tasks }), params.id),
    unlessFailed(result, (run) => (run.id
      ? describeTask(run, cluster, params)
      : note(orUnknown("There is no such task.", recordGaps(cluster))))),
  ],
};
