-- The logs, history events, health problems and metrics of the bundled scripts. The files
-- script_NAME.lua test their guarantees under faults.
local observe = require "lib.observer"

observe(
  "bundled:cron",
  "cron reports failures, retries and overruns",
  [=[
> start { jobs = { { name = "j", schedule = "x", tz = "../x", argv = { "j" } } } }
failed: config: jobs[1].schedule: cron expression 'x': found 1 field, expected 5: minute, hour, day of month,
    month, day of week
config: jobs[1].tz: invalid time zone name '../x'; expected a name such as Europe/Berlin or UTC
> c:program("j", { run_ms = 2000, code = 3 })
>> job = { name = "j", schedule = "* * * * *", argv = { "j", "{job}", "{attempt}" }, retries = 1,
>>   retry_ms = 5000 }
>> start { prefix = "own", jobs = { job } }
>> wait(64)
>> function record(name) return (c:query("mk.jobs", "kind", { queue = "own", kind = name }) or {}).kind end
60s run: j j 1
info: cron: scheduler started {}
warn: cron: failed {attempt=1 code=3 job=j slot=2023-11-14T22:15:00Z}
history: run_failed error job j did not succeed on n1: exited with code 3
metric cron_failed_attempts_total{name="j"} 1
metric cron_last_duration_seconds{name="j"} 2
problem app/j warning: app "app": job j did not succeed on n1 (failed): exited with code 3. See moonkeeper
    cron history j --prefix own. If a deployment caused the failure, run moonkeeper apps rollback app
> wait(10) fields(record "j", "counts queued") show(record "j".cursor.next_ms)
{counts={failed=1} queued=0}
1700000160000
3s run: j j 2
warn: cron: failed {attempt=2 code=3 job=j slot=2023-11-14T22:15:00Z}
history: run_failed error job j did not succeed on n1: exited with code 3
metric cron_failed_attempts_total{name="j"} 2
metric cron_runs_total{name="j",outcome="failed"} 1
problem app/j error: app "app": job j did not succeed on n1 (failed): exited with code 3. See moonkeeper cron
    history j --prefix own. To try again, use moonkeeper cron run j --slot 2023-11-14T22:15:00Z --prefix own.
    If a deployment caused the failure, run moonkeeper apps rollback app
> c:program("j", { run_ms = 70000 }) wait(110)
46s run: j j 1
warn: cron: skipped {attempt=0 job=j slot=2023-11-14T22:17:00Z}
history: run_skipped warning job j skipped its run of 2023-11-14T22:17:00Z: an earlier run had not finished
metric cron_running{name="j"} 1
metric cron_runs_total{name="j",outcome="skipped"} 1
problem app/j error: app "app": job j is behind schedule because its run 2023-11-14T22:16:00Z is still in
    progress on n1. See moonkeeper cron history j --prefix own. If the run hangs, use moonkeeper cron cancel j
    --prefix own, and set timeout_ms
> wait(10)
info: cron: ok {attempt=1 code=0 job=j slot=2023-11-14T22:16:00Z}
metric cron_last_duration_seconds{name="j"} 70
metric cron_last_success_timestamp_seconds{name="j"} 190
metric cron_running{name="j"} 0
metric cron_runs_total{name="j",outcome="ok"} 1
problem app/j is gone
> job.overlap, job.retries = "kill", 0 start { prefix = "own", jobs = { job } } wait(110)
46s run: j j 1
106s run: j j 1
info: stopping process because its owner finished {program=j}
warn: cron: killed {attempt=1 err=the next run was due job=j signal=TERM slot=2023-11-14T22:18:00Z}
history: run_failed warning job j did not succeed on n1: the next run was due
metric cron_failed_attempts_total{name="j"} 3
metric cron_last_duration_seconds{name="j"} 60
metric cron_running{name="j"} 1
metric cron_runs_total{name="j",outcome="killed"} 1
problem app/j warning: app "app": job j did not succeed on n1 (killed): the next run was due. See moonkeeper
    cron history j --prefix own. If the run hangs, use moonkeeper cron cancel j --prefix own, and set
    timeout_ms
> job.timeout_ms, job.schedule = 3000, "@yearly" start { prefix = "own", jobs = { job } } wait(70)
info: cron: ok {attempt=1 code=0 job=j slot=2023-11-14T22:19:00Z}
metric cron_last_duration_seconds{name="j"} 70
metric cron_last_success_timestamp_seconds{name="j"} 370
metric cron_running{name="j"} 0
metric cron_runs_total{name="j",outcome="ok"} 2
problem app/j is gone
> run = { queue = "own", kind = "j", slot = "2024-01-01T00:00:00Z" }
>> function request() c:propose("mk.jobs", "submit", run) end
>> request() wait(5)
0s run: j j 1
info: stopping process because its owner finished {program=j}
warn: cron: timeout {attempt=1 err=exceeded the time limit of 3000 ms job=j signal=TERM
    slot=2024-01-01T00:00:00Z+INDEX}
history: run_failed error job j did not succeed on n1: exceeded the time limit of 3000 ms
metric cron_failed_attempts_total{name="j"} 4
metric cron_last_duration_seconds{name="j"} 3
metric cron_runs_total{name="j",outcome="timeout"} 1
problem app/j error: app "app": job j did not succeed on n1 (timeout): exceeded the time limit of 3000 ms. See
    moonkeeper cron history j --prefix own. To try again, use moonkeeper cron run j --slot
    2024-01-01T00:00:00Z --prefix own. If a deployment caused the failure, run moonkeeper apps rollback app
> job.argv = { "missing" } start { prefix = "own", jobs = { job } } request() wait(1)
warn: cron: failed {attempt=1 err=not_found: cannot run missing: the scenario has no such program
    (c:program("missing", { ... })) job=j slot=2024-01-01T00:00:00Z+INDEX}
history: run_failed error job j did not succeed on n1: not_found: cannot run missing: the scenario has no such
    program (c:program("missing", { ... }))
metric cron_failed_attempts_total{name="j"} 5
metric cron_last_duration_seconds{name="j"} 0
metric cron_runs_total{name="j",outcome="failed"} 2
problem app/j error: app "app": job j did not succeed on n1 (failed): not_found: cannot run missing: the
    scenario has no such program (c:program("missing", { ... })). See moonkeeper cron history j --prefix own.
    To try again, use moonkeeper cron run j --slot 2024-01-01T00:00:00Z --prefix own. If a deployment caused
    the failure, run moonkeeper apps rollback app
> start { prefix = "own", jobs = {} } wait(1) show(record "j".is_removed)
true
metric cron_failed_attempts_total{name="j"} is gone
metric cron_last_duration_seconds{name="j"} is gone
metric cron_last_success_timestamp_seconds{name="j"} is gone
metric cron_running{name="j"} is gone
metric cron_runs_total{name="j",outcome="failed"} is gone
metric cron_runs_total{name="j",outcome="killed"} is gone
metric cron_runs_total{name="j",outcome="ok"} is gone
metric cron_runs_total{name="j",outcome="skipped"} is gone
metric cron_runs_total{name="j",outcome="timeout"} is gone
problem app/j is gone
]=]
)

observe(
  "bundled:cron",
  "cron reports clock changes",
  [=[
> c:program("j", { run_ms = 100 })
>> start { jobs = { { name = "j", schedule = "0 * * * *", argv = { "j", "{slot}" }, history = 2 } } }
>> wait(1)
info: cron: scheduler started {}
> c:set_wall(nil, 1700000040000 + 46 * 60000) wait(11)
9s run: j 2023-11-14T23:00:00Z
info: cron: ok {attempt=1 code=0 job=j slot=2023-11-14T23:00:00Z}
metric cron_last_success_timestamp_seconds{name="j"} 2769
metric cron_runs_total{name="j",outcome="ok"} 1
> c:set_wall(nil, 1700000040000 + 5 * 3600000) wait(11)
>> show(c:query("mk.jobs", "kind", { queue = "cron", kind = "j" }).kind.counts)
{missed=3 ok=2}
8s run: j 2023-11-15T03:00:00Z
warn: cron: missed slots exceed the history limit {job=j limit=2 slots=2}
warn: cron: missed {attempt=0 job=j slot=2023-11-15T02:00:00Z}
info: cron: ok {attempt=1 code=0 job=j slot=2023-11-15T03:00:00Z}
history: run_skipped warning job j missed its run of 2023-11-15T02:00:00Z: no node could start it in time
metric cron_last_success_timestamp_seconds{name="j"} 18008
metric cron_runs_total{name="j",outcome="missed"} 3
metric cron_runs_total{name="j",outcome="ok"} 2
> c:set_wall(nil, 1700000040000) wait(11)
warn: cron: clock moved backward {seconds=18011}
warn: cron: clock moved backward; resuming from the current time {before=2023-11-15T03:00:00Z
    clock=2023-11-14T22:14:06Z job=j}
> c:set_wall(nil, 1700000040000 + 48 * 3600000) wait(30)
warn: cron: clock jumped forward by more than a day; pausing for one minute {days=1}
problem app/j error: app "app": job j is overdue: no run has succeeded since it was due. See moonkeeper cron
    history j. To try again, use moonkeeper cron run j --slot 2023-11-16T22:00:00Z. If a deployment caused the
    failure, run moonkeeper apps rollback app
> c:set_wall(nil, 1700000040000 + 2 * 3600000) wait(11)
6s run: j 2023-11-15T00:00:00Z
warn: cron: clock moved backward {seconds=165630}
info: cron: ok {attempt=1 code=0 job=j slot=2023-11-15T00:00:00Z}
metric cron_last_success_timestamp_seconds{name="j"} 7206
metric cron_runs_total{name="j",outcome="ok"} 3
problem app/j is gone
]=]
)

observe(
  "bundled:backup",
  "backup reports failures and retries with backoff",
  [=[
> start { directory = "d", schedule = "x", tz = "../x" }
failed: config: schedule: cron expression 'x': found 1 field, expected 5: minute, hour, day of month, month,
    day of week
config: tz: invalid time zone name '../x'; expected a name such as Europe/Berlin or UTC
> start { directory = "d", schedule = "* * * * *", argv = { "up", "{name}" }, timeout_ms = 2000,
>>   prefix = "own" }
>> wait(1)
error: backup: failed {reason=moonkeeper backup: not_found: cannot run sh: the scenario has no such program
    (c:program("sh", { ... })) retry_in_ms=60000}
metric backup_failed_total 1
problem app/backup error: app "app": no backup since 2023-11-14T22:14:00Z: moonkeeper backup: not_found:
    cannot run sh: the scenario has no such program (c:program("sh", { ... })). Check the upload command and
    the leader's backup directory (permissions, free space)
> c:program("sh", { run_ms = 1000, code = 1, stderr = "full\n" }) is_quiet.sh = true wait(61)
info: full {program=moonkeeper backup stream=output}
error: backup: failed {reason=moonkeeper backup failed (1); for its output, run moonkeeper apps logs app
    retry_in_ms=120000}
metric backup_failed_total 2
metric backup_last_duration_seconds 1
problem app/backup error: app "app": no backup since 2023-11-14T22:14:00Z: moonkeeper backup failed (1); for
    its output, run moonkeeper apps logs app. Check the upload command and the leader's backup directory
    (permissions, free space)
> c:program("sh", {}) wait(123)
error: backup: failed {reason=moonkeeper backup timed out retry_in_ms=240000}
metric backup_failed_total 3
metric backup_last_duration_seconds 2
problem app/backup error: app "app": no backup since 2023-11-14T22:14:00Z: moonkeeper backup timed out. Check
    the upload command and the leader's backup directory (permissions, free space)
> c:program("sh", { run_ms = 1000, stdout = "d/file\n" }) c:program("up", { run_ms = 1000 })
>> is_quiet.sh = false
>> wait(243)
>> fields(get "own/last", "file node completed failed err")
{completed=1 failed=3 file=d/file node=n1}
238s run: sh -c exec "$MOONKEEPER_PROGRAM" backup -o simple "$@" sh --keep 7 d
239s run: up file
info: backup: completed {file=d/file}
metric backup_completed_total 1
metric backup_last_success_timestamp_seconds 423
problem app/backup is gone
> c:program("sh", { run_ms = 0 }) c:program("up", { run_ms = 0, code = 2 })
>> is_quiet.sh = true is_quiet.up = true
>> wait(60)
error: backup: failed {reason=up failed (2) retry_in_ms=60000}
metric backup_failed_total 4
metric backup_last_duration_seconds 0
problem app/backup error: app "app": no backup since 2023-11-14T22:21:03Z: up failed (2). Check the upload
    command and the leader's backup directory (permissions, free space)
]=]
)

observe(
  "bundled:tasks",
  "tasks rejects invalid settings",
  [=[
> start { prefix = "jobs" }
failed: config: prefix: must begin with "tasks"
> start { kinds = { a = {} } }
failed: config: kinds.a must have either argv or handler
> start { handlers_dir = "tests/scenarios/scripts", kinds = { a = { handler = "tasks_handlers.none" } } }
failed: config: kinds.a.handler: cannot load handler tasks_handlers.none: no such function
]=]
)

observe(
  "bundled:tasks",
  "tasks reports results and stranded tasks",
  [=[
> c:program("ok", { run_ms = 1000, stdout = "out ", stderr = "err" })
>> c:program("bad", { run_ms = 10, code = 3 })
>> start { history = 3, handlers_dir = "tests/scenarios/scripts",
>>   kinds = { ok = { argv = { "ok" } }, bad = { argv = { "bad" }, retries = 2 },
>>   sum = { handler = "tasks_handlers.sum" } } }
>> wait(0.3)
>> function submit(task, seconds)
>>   task.queue = "tasks"
>>   id = c:propose("mk.jobs", "submit", task).id
>>   wait(seconds)
>>   fields(c:query("mk.jobs", "run", { queue = "tasks", id = id }),
>>     "state attempt failures code signal error output result")
>> end
> submit({ kind = "ok" }, 3)
{attempt=1 code=0 output=out err state=done}
0s run: ok ""
metric tasks_last_duration_seconds{kind="ok"} 1
metric tasks_last_success_timestamp_seconds{kind="ok"} 1
metric tasks_runs_total{kind="ok",outcome="done"} 1
> submit({ kind = "bad" }, 6)
{attempt=3 code=3 failures=3 state=failed}
0s run: bad ""
1s run: bad ""
3s run: bad ""
error: tasks: task failed {attempt=3 code=3 id=ID}
history: run_failed error task ID of kind bad failed
metric tasks_failed_attempts_total{kind="bad",queue="tasks"} 3
metric tasks_failed_total 1
metric tasks_retained_failures{kind="bad",queue="tasks"} 1
metric tasks_runs_total{kind="bad",outcome="failed"} 1
problem app/failed/tasks/bad warning: app "app": 1 task of kind bad failed, most recently: exited with code 3.
    See moonkeeper tasks list --state failed --kind bad, and retry or purge the tasks
> submit({ kind = "ok", timeout_ms = 100 }, 3)
{attempt=1 error=exceeded the time limit of 100 ms failures=1 output=out err signal=TERM state=failed}
0s run: ok ""
info: stopping process because its owner finished {program=ok}
error: tasks: task failed {attempt=1 err=exceeded the time limit of 100 ms id=ID signal=TERM}
history: run_failed error task ID of kind ok failed
metric tasks_failed_attempts_total{kind="ok",queue="tasks"} 1
metric tasks_failed_total 2
metric tasks_last_duration_seconds{kind="ok"} 0
metric tasks_retained_failures{kind="ok",queue="tasks"} 1
metric tasks_runs_total{kind="ok",outcome="failed"} 1
problem app/failed/tasks/ok warning: app "app": 1 task of kind ok failed, most recently: exceeded the time
    limit of 100 ms. See moonkeeper tasks list --state failed --kind ok, and retry or purge the tasks
> submit({ argv = { "missing" } }, 2)
{attempt=1 error=not_found: cannot run missing: the scenario has no such program (c:program("missing", { ...
    })) failures=1 state=failed}
error: tasks: task failed {attempt=1 err=not_found: cannot run missing: the scenario has no such program
    (c:program("missing", { ... })) id=ID}
history: run_failed error task ID failed
metric tasks_failed_attempts_total{kind="(none)",queue="tasks"} 1
metric tasks_failed_total 3
metric tasks_retained_failures{kind="(none)",queue="tasks"} 1
metric tasks_runs_total{kind="(none)",outcome="failed"} 1
problem app/failed/tasks/(none) warning: app "app": 1 task without a kind failed, most recently: not_found:
    cannot run missing: the scenario has no such program (c:program("missing", { ... })). See moonkeeper tasks
    list --state failed --kind '(none)', and retry or purge the tasks
> submit({ kind = "ok", labels = { "gpu" } }, 9)
{attempt=0 state=queued}
metric tasks_oldest_queued_seconds{kind="ok",queue="tasks"} 8
metric tasks_queued{kind="ok",queue="tasks"} 1
problem app/stranded/tasks/ok error: app "app": 1 task of kind ok in the queue cannot run on any online node.
    Start a node with the required label and kind. To cancel all queued tasks of this kind, including those
    that could run, use moonkeeper tasks cancel --state queued --kind ok
> c:propose("mk.jobs", "cancel", { queue = "tasks", id = id }) wait(4)
metric tasks_oldest_queued_seconds{kind="ok",queue="tasks"} 0
metric tasks_queued{kind="ok",queue="tasks"} 0
problem app/stranded/tasks/ok is gone
]=]
)

observe(
  "bundled:notify",
  "notify rejects invalid settings",
  [=[
> start {}
failed: config: exactly one of url (a webhook) and argv (a program) is required
> start { url = "http://a/", argv = { "a" } }
failed: config: exactly one of url (a webhook) and argv (a program) is required
> start { url = "ftp://a/", headers = { ["a b"] = "c" } }
failed: config: headers: invalid header name; write each header as [NAME] = VALUE
config: url: must begin with http:// or https:// followed by a host
> start { url = "http://a/", headers = { a = "b\n" } }
failed: config: headers: the value of a contains a control character
> start { url = "http://a/", keep = 1 }
failed: config: keep must be at least rate_limit
> start { url = "http://a/", forward = { { name = "a", prefix = "not" } } }
failed: config: forward[1].prefix must not overlap notify/, which notify uses
> start { url = "http://a/", forward = { { name = "a", prefix = "notify/a" } } }
failed: config: forward[1].prefix must not overlap notify/, which notify uses
]=]
)

observe(
  "bundled:notify",
  "notify retries, rejects, abandons and summarizes events",
  [=[
> function reply(status, headers) c:http_server("http://hook/", { status = status, headers = headers }) end
>> function add(id)
>>   set("own/events/" .. id, { id = id, event = "member_added", text = id, term = 1, state = "pending",
>>     details = { index = 1 }, observed_ms = 1800000000000 })
>> end
>> start { prefix = "own", url = "http://hook/", events = { "member_added" }, give_up_ms = 10000,
>>   retry_max_ms = 4000, rate_limit = 2, keep = 2, dead_letters = 1 }
> reply { 500, 401, 204 } add "a" wait(4) show(get "own/events/a".state, get "own/attempt")
accepted nil
0s POST http://hook/ a
1s POST http://hook/ a
3s POST http://hook/ a
warn: notify: delivery failed {id=a reason=status 500 retry_in_ms=1000}
warn: notify: delivery failed {id=a reason=status 401 retry_in_ms=2000}
info: notify: event delivered {id=a text=a}
> reply(400, { ["retry-after"] = "6" }) add "b" wait(13) show(get "own/events/b".state)
given_up
0s POST http://hook/ b
6s POST http://hook/ b
12s POST http://hook/ b
warn: notify: delivery failed {id=b reason=status 400 retry_in_ms=6000}
warn: notify: delivery failed {id=b reason=status 400 retry_in_ms=6000}
error: notify: giving up on event {id=b reason=status 400}
metric notify_given_up_total 1
problem app/delivery error: app "app": notifications cannot be delivered: status 400. Repair the receiver, or
    correct its url, headers or argv
> reply(400) add "c" add "d" wait(1) show(get "own/events/d".state, get "own/dead/c", get "own/dead/d".reason)
rejected nil status 400
0s POST http://hook/ c
0s POST http://hook/ d
error: notify: event rejected permanently {id=c key=own/dead/c reason=status 400}
metric notify_dead_letters_total 2
problem app/dead_letters error: app "app": the receiver has rejected events permanently. If url is wrong,
    correct it. Otherwise, inspect and delete the keys under own/dead/
problem app/delivery is gone
> delete "own/dead/d" set("own/events/x", { id = "y" }) wait(1)
warn: notify: ignoring invalid event record {key=own/events/x}
problem app/dead_letters is gone
> reply(200) add "e" wait(1) add "f" add "g" wait(60) show(get "own/events/a", get "own/trimmed")
nil {index=1 term=0}
0s POST http://hook/ e
1s POST http://hook/ f
60s POST http://hook/ g
info: notify: event delivered {id=e text=e}
info: notify: event delivered {id=f text=f}
info: notify: event delivered {id=g text=g}
> reply(400) add "h" wait(1)
0s POST http://hook/ h
error: notify: event rejected permanently {id=h key=own/dead/h reason=status 400 suppressed=1}
metric notify_dead_letters_total 3
problem app/dead_letters error: app "app": the receiver has rejected events permanently. If url is wrong,
    correct it. Otherwise, inspect and delete the keys under own/dead/
]=]
)

observe(
  "bundled:notify",
  "notify forwards changes to a program",
  [=[
> c:program("hook", { run_ms = 1, code = 3, stderr = "oh" })
>> start { argv = { "hook" }, forward = { { name = "f", prefix = "a/" } } }
> set("a/1", 1) wait(2)
0s run: hook ""
1s run: hook ""
info: oh {program=hook stream=output}
warn: subscription handler failed {err=the receiver did not accept f-INDEX-1: exit code 3; for its output, run
    moonkeeper apps logs app retry_in_ms=1000 subscription=f}
info: oh {program=hook stream=output}
warn: subscription handler failed {err=the receiver did not accept f-INDEX-1: exit code 3; for its output, run
    moonkeeper apps logs app retry_in_ms=2000 subscription=f}
problem app/subscription:f warning: app "app": cannot deliver subscription f: the receiver did not accept
    f-INDEX-1: exit code 3; for its output, run moonkeeper apps logs app. Fix the handler or the service that
    it calls. The batch is retried.
> c:program("hook", { run_ms = 1 }) wait(2)
1s run: hook ""
problem app/subscription:f is gone
]=]
)

observe(
  "bundled:vip",
  "vip reports why a node cannot hold or announce an address",
  [=[
> is_quiet.ip, is_quiet.sh, failing = true, true, "link set"
>> c:program("ip", function(_, argv)
>>   if table.concat(argv, " "):find(failing) then return { code = 2, stderr = "not\npermitted\n" } end
>>   return { stdout = "<UP,LOWER_UP>" }
>> end)
>> entry = { address = "10.9.0.1/24", interface = "eth0", check = { http = "http://app/" } }
>> start { addresses = { entry } }
>> wait(5)
problem app/singleton_health/vip/10.9.0.1 warning: app "app": this node cannot hold 10.9.0.1: `ip link set dev
    eth0` failed with exit status 2: not permitted. Repair the service or the interface; under systemd,
    install conf/systemd/vip.conf
> failing = "link show" wait(4)
warn: vip: removing a stale address {address=10.9.0.1 interface=eth0}
problem app/singleton/vip/10.9.0.1 error: app "app": singleton vip/10.9.0.1 is not running on any node; on
    this node, `ip -oneline link show dev eth0` failed with exit status 2: not permitted. Make sure that the
    cluster has a quorum and that one node passes the health check
problem app/singleton_health/vip/10.9.0.1 warning: app "app": this node cannot hold 10.9.0.1: `ip -oneline
    link show dev eth0` failed with exit status 2: not permitted. Repair the service or the interface; under
    systemd, install conf/systemd/vip.conf
> failing, entry.check = "none", { argv = { "probe" } }
>> is_quiet.probe = true
>> c:program("probe", { run_ms = 1, code = 1 })
>> c:program("sh", { run_ms = 1, code = 1 })
>> start { addresses = { entry } }
>> wait(5)
warn: vip: removing a stale address {address=10.9.0.1 interface=eth0}
problem app/singleton_health/vip/10.9.0.1 warning: app "app": this node cannot hold 10.9.0.1: `probe` failed
    with exit status 1. Repair the service or the interface; under systemd, install conf/systemd/vip.conf
problem app/singleton/vip/10.9.0.1 is gone
> c:program("probe", { run_ms = 1 }) wait(4)
info: singleton health changed {healthy=true singleton=vip/10.9.0.1}
info: singleton acquired {singleton=vip/10.9.0.1}
info: vip: address assigned {address=10.9.0.1/24 interface=eth0}
history: singleton_acquired info n1 acquired the singleton vip/10.9.0.1
problem app/10.9.0.1 error: app "app": cannot announce 10.9.0.1: `moonkeeper announce` failed with exit status
    1. Grant CAP_NET_RAW and AF_PACKET to the node, as in conf/systemd/vip.conf
problem app/singleton_health/vip/10.9.0.1 is gone
> c:program("sh", { run_ms = 1 }) is_quiet.sh = false wait(9)
1s run: sh -c exec "$MOONKEEPER_PROGRAM" announce "$0" "$1" 10.9.0.1 eth0
3s run: sh -c exec "$MOONKEEPER_PROGRAM" announce "$0" "$1" 10.9.0.1 eth0
7s run: sh -c exec "$MOONKEEPER_PROGRAM" announce "$0" "$1" 10.9.0.1 eth0
problem app/10.9.0.1 is gone
> is_quiet.sh = true start { addresses = { { address = "2001:DB8:0::1/64", interface = "eth0" } } } wait(3)
info: singleton released {reason=the singleton was stopped singleton=vip/10.9.0.1}
warn: vip: removing a stale address {address=2001:db8::1 interface=eth0}
info: singleton health changed {healthy=true singleton=vip/2001:db8::1}
info: singleton acquired {singleton=vip/2001:db8::1}
info: vip: address assigned {address=2001:db8::1/64 interface=eth0}
history: singleton_released info n1 released the singleton vip/10.9.0.1: the singleton was stopped
history: singleton_acquired info n1 acquired the singleton vip/2001:db8::1
]=]
)

observe(
  "bundled:demo",
  "demo logs commits and runs a step every two seconds",
  [=[
> start {} wait(0.5)
info: hook leader_elected: leading {leader=n1}
info: job: running step 1 {}
warn: job: step failed {err=not_found: cannot run sleep: the scenario has no such program (c:program("sleep",
    { ... }))}
> c:program("sleep", { run_ms = 2000 }) wait(3) show(get "demo/progress")
{node=n1 step=1}
0s run: sleep 2
2s run: sleep 2
info: job: running step 1 {}
info: job: running step 2 {}
]=]
)

observe(
  "bundled:request",
  "request maps failures to statuses",
  [=[
> start { path = "req" }
failed: config: path: must begin with a slash
> start { methods = { "GET", "PUT" }, keep = 1 }
>> function send(method, path, body, key)
>>   local response = c:node(1):http(method, path, body, { headers = { ["idempotency-key"] = key } })
>>   show(response.status, (response.body:gsub("%x%x%x%x+", "INDEX"):gsub("\n", "")))
>> end
> send("PUT", "/req?a=1", "x", "k") send("PUT", "/req?a=1", "x", "k") send("PUT", "/req?a=1", "y", "k")
200 {"key":"request/named/k","ok":true}
200 {"key":"request/named/k","ok":true}
409 {"error":{"code":"conflict","message":"another request was stored under this idempotency-key"}}
> send("PUT", "/req?a=2", "x", "k") send("PUT", "/req?a=1&b", "x", "k") send("GET", "/req?a=1", "x", "k")
409 {"error":{"code":"conflict","message":"another request was stored under this idempotency-key"}}
409 {"error":{"code":"conflict","message":"another request was stored under this idempotency-key"}}
409 {"error":{"code":"conflict","message":"another request was stored under this idempotency-key"}}
> set("request/named/k", {}) send("PUT", "/req", "", "k")
409 {"error":{"code":"conflict","message":"another request was stored under this idempotency-key"}}
> send("PUT", "/req", "", "a b") send("PUT", "/req", "", ("a"):rep(256)) send("HEAD", "/req")
400 {"error":{"code":"invalid","message":"idempotency-key must be 1 to 255 ASCII characters without spaces"}}
400 {"error":{"code":"invalid","message":"idempotency-key must be 1 to 255 ASCII characters without spaces"}}
405 {"error":{"code":"invalid","message":"HEAD is not supported; use GET or PUT"}}
> show(c:node(1):http("HEAD", "/req").headers.allow)
GET, PUT
> send("PUT", "/req", ("x"):rep(70000))
>> send("PUT", "/req", "last")
>> wait(11)
>> show(c:query("kv", "list", { prefix = "request/stored/", count_only = true }).count)
200 {"key":"request/stored/INDEX","ok":true}
200 {"key":"request/stored/INDEX","ok":true}
1
> c:propose("mk.quota", "set", { bytes = 65536 })
>> show(c:node(1):http("PUT", "/req", ("x"):rep(70000)).status)
507
]=]
)
