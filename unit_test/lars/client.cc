// A caller in C++: prints the route of module 1.1, then gets a host and reports a failure of it.
// Usage: client FIRST_PORT host|network
#include <arpa/inet.h>

#include <iostream>

#include "lars.pb.h"

using google::protobuf::MessageLite;
namespace lars = evrpc::lars;

static int agent = socket(AF_INET, SOCK_DGRAM, 0);
static bool host_order;

static void Exchange(int32_t id, const MessageLite& request, MessageLite* response) {
  struct {
    int32_t id, length;
    char body[65527];
  } frame{id, static_cast<int32_t>(request.ByteSizeLong()), {}};
  request.SerializeToArray(frame.body, frame.length);
  if (send(agent, &frame, 8 + frame.length, 0) < 0) exit(1);
  if (response == nullptr) return;
  ssize_t size = recv(agent, &frame, sizeof frame, 0);
  if (size != 8 + frame.length || frame.id != id + 1) exit(2);
  if (!response->ParseFromArray(frame.body, frame.length)) exit(3);
}

static void Print(const lars::HostInfo& host) {
  uint32_t ip = host.ip();
  std::cout << inet_ntoa({host_order ? htonl(ip) : ip}) << ":" << host.port() << "\n";
}

template <class Request>
static Request OfModule() {
  Request request;
  request.set_modid(1);
  request.set_cmdid(1);
  return request;
}

int main(int, char** words) {
  host_order = std::string(words[2]) == "host";
  sockaddr_in address{AF_INET, htons(atoi(words[1]) + 2), {htonl(INADDR_LOOPBACK)}, {}};
  if (connect(agent, reinterpret_cast<sockaddr*>(&address), sizeof address)) return 1;

  lars::GetRouteResponse route;
  Exchange(7, OfModule<lars::GetRouteRequest>(), &route);
  for (const auto& host : route.host()) Print(host);

  auto request = OfModule<lars::GetHostRequest>();
  request.set_seq(7);
  lars::GetHostResponse chosen;
  Exchange(4, request, &chosen);
  if (chosen.seq() != 7 || chosen.retcode()) return 4;
  Print(chosen.host());

  auto report = OfModule<lars::ReportRequest>();
  *report.mutable_host() = chosen.host();
  report.set_retcode(-1);
  Exchange(6, report, nullptr);
}
