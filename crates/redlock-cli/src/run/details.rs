//! The rules for the processes of a job, for the long help and the manual page of `redlock run`.

/// Each paragraph is one line, so that `clap` wraps it at the width of the terminal.
pub(crate) const DETAILS: &str = "\
Background processes and daemons:
  `redlock` holds the lock until the job's background processes have ended too, because they may \
  be doing the job's work. So if your script starts an SSH tunnel with `&` and leaves it running, \
  the key stays locked, and later jobs don't run. The holder locks a second key, such as \
  `report#background`, so that those jobs can report this cause.

  To start a server or a tunnel that should outlive the lock, write `setsid PROGRAM &` in your \
  script. `setsid` puts the program into a new session, as a daemon does for itself, and `redlock` \
  doesn't wait for programs in other sessions. macOS needs another command, as described below.

  This rule can also release the lock too early: a program in a new session runs unlocked once \
  your script exits. `su -c` starts a new session too, so check how your script starts its real \
  work:

  - `su USER -c 'JOB &'` in a script is not locked. Add `wait` after the `&`, or write `runuser -u \
  USER -- JOB`.

  - `setsid JOB` or `exec setsid JOB` as the last step of a script is not reliably locked, because \
  `setsid` may return at once. Write `setsid -w JOB`.

  - `redlock run KEY -- setsid JOB` is locked until `JOB` ends.

  - `redlock run KEY -- setsid -f JOB` is not locked, because `-f` makes `setsid` return at once.

Signals:
  `redlock` forwards the signals INT, TERM, HUP, QUIT, USR1 and USR2 to the job. If a TERM or an \
  INT arrives twice within 250 ms, as it does under `timeout`, it is forwarded only once, because \
  many programs abandon their cleanup at a second signal.

  A signal often ends a shell script at once, while the programs that the script has started keep \
  working. So if the job's main process is killed by a signal, or exits after an INT, TERM, HUP or \
  QUIT, `redlock` sends SIGTERM to the job's remaining processes. Those that are still running 90 \
  seconds (`--kill-after`) after the end of the main process get SIGKILL. `redlock` holds the lock \
  until they have ended.

  Programs that were started with `setsid` are stopped along with the others, with one exception. \
  If the signal was not TERM and the main process exits with 0, they keep running, because \
  starting them was probably the purpose of the job.

  `redlock` normally gives the job a process group of its own, and forwards signals to that whole \
  group. If any word of the command is `setsid`, or a path that ends in `/setsid`, `redlock` \
  expects `setsid` to create the group. If that word is only an argument, as in `grep setsid \
  FILE`, there is no such group, so signals other than TERM reach only the main process. To avoid \
  that, put the command into a script.

Running in a terminal:
  The job can prompt for a password only if the standard input of `redlock` is a terminal. In that \
  case, the job shares the process group of `redlock`, and gets Ctrl-C directly from the terminal. \
  `redlock` then doesn't forward INT and QUIT, so a `kill -INT` of `redlock` doesn't reach the \
  job. If you need those signals forwarded, add `</dev/null` to the command line.

  Ctrl-Z suspends neither `redlock` nor the job, because a suspended `redlock` couldn't renew the \
  lock.

Limits of the watchdog process:
  On a system without `/bin/sh`, the job runs without a watchdog, and `redlock` prints a warning. \
  If `redlock` is the first process of a container, it needs no watchdog, because the end of that \
  process stops all other processes in the container.

  The watchdog can miss a process of the job whose parent ended less than 100 ms before `redlock` \
  was killed.

macOS and other systems:
  On systems other than Linux, `redlock` can't list all descendants of the job:

  - `redlock` and its watchdog stop and wait for only the job's process group. The `timeout` \
  command moves into a new group, so write `timeout --foreground` in your scripts.

  - If standard input is a terminal, the job has no group of its own, so `redlock` and its \
  watchdog stop and wait for only the job's main process.

  - A program in another process group doesn't keep the key locked. macOS has no `setsid` command, \
  so start a program that should outlive the lock with `set -m; PROGRAM &`, which gives it its own \
  group.

  `nohup` has no effect on `redlock` on these systems, so a HUP is still forwarded to the job.";
