/* Wakeup sockets on Linux, which are datagram sockets with abstract names.
 *
 * An abstract name disappears with its socket, so a kill leaves nothing behind (I-11). The content
 * of datagrams is ignored, so one from an unrelated process costs only a spurious wakeup.
 */
#define _GNU_SOURCE
#include "os.h"

#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

static socklen_t address_of(uint64_t number, struct sockaddr_un *address) {
  memset(address, 0, sizeof *address);
  address->sun_family = AF_UNIX;
  int length = snprintf(address->sun_path + 1, sizeof address->sun_path - 1, "dsm-%016llx",
                        (unsigned long long)number);
  return (socklen_t)(offsetof(struct sockaddr_un, sun_path) + 1 + (size_t)length);
}

static int socket_open(void) {
  return socket(AF_UNIX, SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
}

int dsm_os_wakeup_socket_open(uint64_t number) {
  struct sockaddr_un address;
  socklen_t length = address_of(number, &address);
  int wakeup = socket_open();
  if (wakeup < 0) return -1;
  if (bind(wakeup, (const struct sockaddr *)&address, length) == 0) return wakeup;
  close(wakeup);
  return -1;
}

void dsm_os_wakeup_socket_wake(const uint64_t *numbers, unsigned count) {
  int out = count ? socket_open() : -1;
  if (out < 0) return;
  for (unsigned i = 0; i < count; i++) {
    struct sockaddr_un address;
    socklen_t length = address_of(numbers[i], &address);
    /* A full queue means that wake-ups are already pending. A missing socket means no listener. */
    (void)!sendto(out, "", 0, MSG_DONTWAIT | MSG_NOSIGNAL, (const struct sockaddr *)&address,
                  length);
  }
  close(out);
}

void dsm_os_wakeup_socket_clear(int wakeup) {
  char nothing[1];
  if (wakeup < 0) return;
  while (recv(wakeup, nothing, sizeof nothing, MSG_DONTWAIT) >= 0) continue;
}
