/* For LD_PRELOAD: records the calls on files, and models a network file system. Its own files are in $FILE_CALLS.
 *
 * calls      gets "PID TID IN_LOOP CALL PATH" for each call. IN_LOOP is 1 once the thread has called epoll_wait.
 * paused     While it exists, all calls on files below shared/ wait. A call that waits creates "held".
 * no-locks   If it exists, file locks fail with ENOSYS, as on Lustre with noflock.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <linux/fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>

/* The headers that declare the wrapped functions are left out, so that one signature can serve for all. */
long syscall(long, ...);
int snprintf(char *, size_t, const char *, ...), usleep(unsigned);

enum { LENGTH = 1024 };
static char calls[LENGTH], paused[LENGTH], held[LENGTH], no_locks[LENGTH], shared[LENGTH];
static __thread int in_loop;

__attribute__((constructor)) static void install(void) {
  const char *folder = getenv("FILE_CALLS");
  if (!folder) return;
  snprintf(calls, LENGTH, "%s/calls", folder);
  snprintf(paused, LENGTH, "%s/paused", folder);
  snprintf(held, LENGTH, "%s/held", folder);
  snprintf(no_locks, LENGTH, "%s/no-locks", folder);
  snprintf(shared, LENGTH, "%s/shared", folder);
}

static int begins(const char *text, const char *start) { return !strncmp(text, start, strlen(start)); }
static int exists(const char *path) { return !syscall(SYS_faccessat, AT_FDCWD, path, 0); }

static void append(const char *path, const char *text) {
  long file = syscall(SYS_openat, AT_FDCWD, path, O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600);
  syscall(SYS_write, file, text, strlen(text));
  syscall(SYS_close, file);
}

static void on_path(const char *call, const char *path) {
  if (!calls[0] || !path || begins(path, "/proc") || begins(path, "/dev/") || begins(path, "/sys/")) return;
  char line[2 * LENGTH];
  snprintf(line, sizeof line, "%ld %ld %d %s %.1024s\n", syscall(SYS_getpid), syscall(SYS_gettid), in_loop, call, path);
  append(calls, line);
  if (begins(path, shared) && exists(paused)) {
    append(held, "");
    while (exists(paused)) usleep(20000);
  }
}

static void on_descriptor(const char *call, int descriptor) {
  char link[40], path[LENGTH] = {0};
  snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
  if (syscall(SYS_readlinkat, AT_FDCWD, link, path, LENGTH - 1) > 0 && path[0] == '/') on_path(call, path);
}

#define WRAP(name, before)                                \
  long name(long a, long b, long c, long d, long e) {     \
    static long (*stock)(long, ...);                      \
    int saved = errno;                                    \
    if (!stock) stock = dlsym(RTLD_NEXT, #name);          \
    before;                                               \
    errno = saved;                                        \
    return stock(a, b, c, d, e);                          \
  }
#define PATH(name) WRAP(name, on_path(#name, (const char *)a))
#define SECOND_PATH(name) WRAP(name, on_path(#name, (const char *)b))
#define DESCRIPTOR(name) WRAP(name, on_descriptor(#name, a))
#define LOCKS(name) \
  WRAP(name, if ((int)b >= F_GETLK && (int)b <= F_SETLKW && exists(no_locks)) return (errno = ENOSYS, -1))

PATH(open) PATH(open64) PATH(fopen) PATH(fopen64) PATH(opendir) PATH(access) PATH(readlink)
PATH(stat) PATH(stat64) PATH(lstat) PATH(lstat64) PATH(mkdir) PATH(rmdir) PATH(rename) PATH(unlink)
SECOND_PATH(openat) SECOND_PATH(openat64) SECOND_PATH(__xstat64) SECOND_PATH(__lxstat64)
DESCRIPTOR(read) DESCRIPTOR(pread) DESCRIPTOR(pread64) DESCRIPTOR(write) DESCRIPTOR(writev) DESCRIPTOR(pwrite)
DESCRIPTOR(pwrite64) DESCRIPTOR(fsync) DESCRIPTOR(fdatasync) DESCRIPTOR(close) DESCRIPTOR(fstat64)
LOCKS(fcntl) LOCKS(fcntl64)
WRAP(epoll_wait, in_loop = 1)
