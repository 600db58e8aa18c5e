// Usage: slow_syncs DIRECTORY COMMAND...
// Runs a command, and delays the fsync and fdatasync calls of its processes. It uses seccomp instead of LD_PRELOAD,
// because Go programs such as etcd make their system calls without the C library.
//
// The file DIRECTORY/PID has five times in milliseconds: the length, the period and the first start of the stalls; the
// duration of a sync outside them; and the duration of 1 % of those syncs. A process without a file is not delayed.
#define _GNU_SOURCE
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const char *directory;
static int listener;

static int process_of(int thread) {
  char line[256];
  int process = thread;
  snprintf(line, sizeof line, "/proc/%d/status", thread);
  FILE *status = fopen(line, "r");
  if (!status) return thread;
  while (fgets(line, sizeof line, status) && sscanf(line, "Tgid: %d", &process) != 1) continue;
  fclose(status);
  return process;
}

static long delay_ms(int process) {
  char path[4096];
  snprintf(path, sizeof path, "%s/%d", directory, process);
  FILE *file = fopen(path, "r");
  if (!file) return 0;
  long length, period, start, usual, rare;
  int fields = fscanf(file, "%ld %ld %ld %ld %ld", &length, &period, &start, &usual, &rare);
  fclose(file);
  if (fields != 5) return 0;

  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  long stall_left = length - (now.tv_sec * 1000 + now.tv_nsec / 1000000 - start) % period;
  if (stall_left > 0) return stall_left;
  return random() % 100 ? usual : rare;
}

static void *release(void *argument) {
  struct seccomp_notif *call = argument;
  long delay = delay_ms(process_of(call->pid));
  if (delay) usleep(1000 * delay);

  struct seccomp_notif_resp response = {.id = call->id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
  ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response);
  free(call);
  return NULL;
}

static void supervise(void) {
  prctl(PR_SET_PDEATHSIG, SIGKILL);
  for (;;) {
    struct seccomp_notif *call = calloc(1, sizeof *call);
    pthread_t thread;
    if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, call) == 0 && pthread_create(&thread, NULL, release, call) == 0) {
      pthread_detach(thread);
    } else if (errno == ENOENT || errno == EINTR) {  // A signal has interrupted the sync.
      free(call);
    } else {
      perror("slow_syncs");
      exit(1);
    }
  }
}

int main(int count, char **arguments) {
  if (count < 3) return 2;
  directory = arguments[1];

  struct sock_filter rules[] = {
      BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
      BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 2, 0),
      BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
      BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
      BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
  };
  struct sock_fprog filter = {sizeof rules / sizeof *rules, rules};
  prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
  listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &filter);
  if (listener < 0) {
    perror("slow_syncs needs Linux 5.5 or later with seccomp");
    return 1;
  }

  if (fork() == 0) supervise();
  close(listener);
  execvp(arguments[2], arguments + 2);
  perror(arguments[2]);
  return 1;
}
