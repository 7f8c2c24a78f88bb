/* A model of a network file system, for LD_PRELOAD. It affects the files below $SLOW_FOLDER.
 *
 * While the file FOLDER/hold-write exists, writes wait, as on a hard mount whose server is busy.
 * While FOLDER/hold-close exists, closing a checkpoint that torch has written waits, as when NFS flushes it.
 * A call that waits creates FOLDER/held. A file cannot be renamed into the folder, which is another file system.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

enum { LENGTH = 1024 };
static const char *const ALL_FILES[] = {"", NULL};
static const char *const CHECKPOINTS[] = {".pt", ".bin", ".ckpt", ".distcp", NULL};
static char folder[LENGTH], hold_write[LENGTH], hold_close[LENGTH], held[LENGTH];
static int (*stock_fclose)(FILE *);

/* getenv is not safe beside another thread's setenv, so it is called only at the start and after a fork. */
static void read_settings(void) {
  const char *given = getenv("SLOW_FOLDER");
  folder[0] = 0;
  if (!given) return;
  snprintf(folder, LENGTH, "%s/", given);
  snprintf(hold_write, LENGTH, "%s/hold-write", given);
  snprintf(hold_close, LENGTH, "%s/hold-close", given);
  snprintf(held, LENGTH, "%s/held", given);
}

__attribute__((constructor)) static void install(void) {
  read_settings();
  pthread_atfork(NULL, NULL, read_settings);
}

static int is_affected(int descriptor, const char *const *names) {
  char link[40], path[LENGTH] = {0};
  snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
  if (readlink(link, path, LENGTH - 1) < 0 || strncmp(path, folder, strlen(folder))) return 0;
  if ((fcntl(descriptor, F_GETFL) & O_ACCMODE) == O_RDONLY) return 0;
  for (; *names; names++)
    if (strstr(path + strlen(folder), *names)) return 1;
  return 0;
}

static void wait_while(const char *flag, int descriptor, const char *const *names) {
  int saved = errno;
  if (folder[0] && !access(flag, F_OK) && is_affected(descriptor, names)) {
    syscall(SYS_close, creat(held, 0600));
    while (!access(flag, F_OK)) usleep(20000);
  }
  errno = saved;
}

ssize_t write(int descriptor, const void *data, size_t size) {
  wait_while(hold_write, descriptor, ALL_FILES);
  return syscall(SYS_write, descriptor, data, size);
}

ssize_t writev(int descriptor, const struct iovec *parts, int count) {
  wait_while(hold_write, descriptor, ALL_FILES);
  return syscall(SYS_writev, descriptor, parts, count);
}

ssize_t pwrite64(int descriptor, const void *data, size_t size, off64_t offset) {
  wait_while(hold_write, descriptor, ALL_FILES);
  return syscall(SYS_pwrite64, descriptor, data, size, offset);
}

int rename(const char *from, const char *to) {
  size_t length = strlen(folder);
  if (from[0] == '/' && strncmp(from, folder, length) && !strncmp(to, folder, length)) {
    errno = EXDEV;
    return -1;
  }
  return renameat(AT_FDCWD, from, AT_FDCWD, to);
}

int close(int descriptor) {
  wait_while(hold_close, descriptor, CHECKPOINTS);
  return syscall(SYS_close, descriptor);
}

int fclose(FILE *file) {
  wait_while(hold_close, fileno(file), CHECKPOINTS);
  if (!stock_fclose) stock_fclose = dlsym(RTLD_NEXT, "fclose");
  return stock_fclose(file);
}
