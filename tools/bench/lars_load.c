/* Load for an agent or a message server of Lars, and echo servers to compare them with.
 *
 *   lars_load serve udp|tcp                              prints "listening on 127.0.0.1:PORT"
 *   lars_load load udp|tcp PORT CONNECTIONS SECONDS      prints rounds/s, p50 and p99 in us
 *
 * A round over UDP is get_host of module 1.2, its answer, and a report about 127.0.0.1:1. Over TCP
 * it is the echo of ten bytes. Each connection has one round in flight.
 */
#include <arpa/inet.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

#define FDS_MAX 1024
#define US_MAX 100000
#define SEND(fd, text) check(send(fd, text, sizeof text - 1, 0))

static const char GET_HOST[] = "\4\0\0\0\6\0\0\0\x08\1\x10\1\x18\2";
static const char REPORT[] = "\6\0\0\0\16\0\0\0\x08\1\x10\2\x1a\x08\x08\x81\x80\x80\xf8\7\x10\1";
static const char ECHO[] = "\1\0\0\0\14\0\0\0\x0a\x0a" "0123456789";
static struct epoll_event events[FDS_MAX];
static struct sockaddr_in address = {.sin_family = AF_INET};
static char data[65536];
static int poller, udp;

static int check(long result) {
  if (result < 0) {
    perror("lars_load");
    exit(1);
  }
  return result;
}

static int watch(int fd) {
  struct epoll_event event = {EPOLLIN, {.fd = check(fd)}};
  check(fd < FDS_MAX ? epoll_ctl(poller, EPOLL_CTL_ADD, fd, &event) : -1);
  return fd;
}

static long now_us(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  return now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

static void serve(void) {
  int own = watch(socket(AF_INET, udp ? SOCK_DGRAM : SOCK_STREAM, 0));
  struct sockaddr *peer = (struct sockaddr *)&address;
  socklen_t size = sizeof address;
  check(bind(own, peer, size));
  check(getsockname(own, peer, &size));
  if (!udp) check(listen(own, FDS_MAX));
  printf("listening on 127.0.0.1:%d\n", ntohs(address.sin_port));
  fflush(stdout);
  while (udp) {
    int length = check(recvfrom(own, data, sizeof data, 0, peer, &size));
    if (data[0] != REPORT[0]) sendto(own, data, length, 0, peer, size);
  }
  for (;;)
    for (int left = check(epoll_wait(poller, events, FDS_MAX, -1)); left--;) {
      int fd = events[left].data.fd, length;
      if (fd == own) watch(accept(own, NULL, NULL));
      else if ((length = recv(fd, data, sizeof data, 0)) > 0) send(fd, data, length, MSG_NOSIGNAL);
      else close(fd);
    }
}

static void load(int connections, double seconds) {
  static long began[FDS_MAX], histogram[US_MAX + 1];
  long rounds = 0, end = now_us() + seconds * 1e6;
  while (connections--) {
    int fd = watch(socket(AF_INET, udp ? SOCK_DGRAM : SOCK_STREAM, 0));
    check(connect(fd, (struct sockaddr *)&address, sizeof address));
    began[fd] = now_us();
    udp ? SEND(fd, GET_HOST) : SEND(fd, ECHO);
  }
  while (now_us() < end)
    for (int left = check(epoll_wait(poller, events, FDS_MAX, 100)); left--; rounds++) {
      int fd = events[left].data.fd;
      check(recv(fd, data, udp ? sizeof data : sizeof ECHO - 1, MSG_WAITALL) - 1);
      if (udp) SEND(fd, REPORT);
      long took = now_us() - began[fd];
      histogram[took < US_MAX ? took : US_MAX]++;
      began[fd] += took;
      udp ? SEND(fd, GET_HOST) : SEND(fd, ECHO);
    }
  int p50 = 0, p99 = 0;
  for (long seen = 0; (seen += histogram[p99]) < rounds * 0.99; p99++) p50 += seen < rounds / 2;
  printf("%.0f %d %d\n", rounds / seconds, p50, p99);
}

int main(int count, char **words) {
  if (count != 3 && count != 6) return 2;
  poller = check(epoll_create1(0));
  udp = !strcmp(words[2], "udp");
  address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  if (count == 3) serve();
  address.sin_port = htons(atoi(words[3]));
  load(atoi(words[4]), atof(words[5]));
}
