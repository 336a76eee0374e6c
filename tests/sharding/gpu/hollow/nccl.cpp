// NCCL between hollow cards. Ranks pass their bytes through files in HOLLOW_FOLDER, and each call returns when it is done.
// Where real ranks would hang or corrupt memory, these end with a message: calls that differ, or a buffer outside the card.
// With HOLLOW_BROKEN_BUS=direct, calls hang unless NCCL_P2P_DISABLE=1, as behind an IOMMU. With `all`, they always do.
// With HOLLOW_REAL_SIZE, large calls are compared and counted, but move nothing.
// With HOLLOW_ALONE, only rank 0 runs. The others are taken to give what it gives, and to send nothing that matters.
// nccl.h would include these three, which need headers that no wheel has.
#define __CUDA_FP16_H__
#define __CUDA_BF16_H__
#define __CUDA_FP8_H__
#include <nccl.h>
#include <sys/random.h>
#include <unistd.h>

#include <algorithm>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <map>
#include <mutex>
#include <string>
#include <vector>

extern "C" bool hollow_is_on_card(const void* address);
extern "C" bool hollow_is_large(size_t size);
extern "C" bool hollow_reserve(size_t size);
extern "C" void hollow_count(const char* name, long bytes);

struct ncclComm {
  std::string name;
  int rank;
  int size;
  long calls = 0;
  std::map<int, long> sent, received;  // messages, by the other rank
};

namespace {
using Bytes = std::vector<char>;
const int POLL_US = getenv("HOLLOW_REAL_SIZE") ? 10'000 : 1000;
const bool IS_ALONE = getenv("HOLLOW_ALONE");
constexpr long DEADLINE_POLLS = 200'000;
constexpr size_t COMMUNICATOR = 600 << 20;  // what one takes on an A100, by NCCL's issue 964
std::mutex counting;
std::map<std::string, long> counts;

std::string variable(const char* name) { return getenv(name) ? getenv(name) : ""; }

[[noreturn]] void refuse(const std::string& why) {
  fprintf(stderr, "hollow NCCL: %s\n", why.c_str());
  _exit(70);
}

size_t bytes_of(size_t count, ncclDataType_t type) {
  switch (type) {
    case ncclFloat16: case ncclBfloat16: return 2 * count;
    case ncclInt32: case ncclUint32: case ncclFloat32: return 4 * count;
    case ncclInt64: case ncclUint64: case ncclFloat64: return 8 * count;
    default: return count;
  }
}

void check_buffer(const std::string& call, const void* start, size_t size) {
  if (size && !(hollow_is_on_card(start) && hollow_is_on_card((char*)start + size - 1))) {
    refuse(call + " has a buffer outside the card");
  }
}

std::string file_of(ncclComm* group, long call, int rank) {
  return variable("HOLLOW_FOLDER") + "/" + group->name + "-" + std::to_string(call) + "-" + std::to_string(rank);
}

std::string described(const char* name, size_t count, ncclDataType_t type, int detail) {
  return std::string(name) + " of " + std::to_string(count) + " values of type " + std::to_string(type) + " (" + std::to_string(detail) + ")";
}

void write_call(const std::string& path, const std::string& call, const void* own, size_t size) {
  (std::ofstream(path + ".new") << call << '\n').write((const char*)own, hollow_is_large(size) ? 0 : size);
  rename((path + ".new").c_str(), path.c_str());
}

// Waits for the file of another rank's call, and returns its bytes.
Bytes read_call(const std::string& path, const std::string& call, int rank) {
  for (long polls = 0; access(path.c_str(), R_OK); polls++) {
    if (polls == DEADLINE_POLLS) refuse("rank " + std::to_string(rank) + " never joins " + call);
    usleep(POLL_US);
  }
  std::ifstream file(path, std::ios::ate);
  size_t length = file.tellg();
  std::string other;
  std::getline(file.seekg(0), other);
  if (other != call) refuse(call + " meets " + other);
  Bytes given(length - other.size() - 1);
  file.read(given.data(), given.size());
  return given;
}

// Returns what each rank has given.
std::vector<Bytes> exchange_bytes(ncclComm* group, const std::string& call, const void* own, size_t size) {
  long number = group->calls++;
  write_call(file_of(group, number, group->rank), call, own, size);
  unlink(file_of(group, number - 2, group->rank).c_str());  // all have begun the call after that one

  std::vector<Bytes> given(group->size);
  for (int rank = 0; rank < group->size; rank++) given[rank] = read_call(file_of(group, number, IS_ALONE ? 0 : rank), call, rank);
  return given;
}

// The same for a collective on the cards. `detail` is the operation or the root, on which the ranks must agree, too.
std::vector<Bytes> exchange(ncclComm* group, const char* name, size_t count, ncclDataType_t type, int detail, const void* own, size_t size) {
  std::string broken = variable("HOLLOW_BROKEN_BUS");
  while (broken == "all" || (broken == "direct" && variable("NCCL_P2P_DISABLE") != "1")) pause();
  {
    std::lock_guard lock(counting);
    counts[name]++;
  }
  std::string call = described(name, count, type, detail);
  check_buffer(call, own, size);
  hollow_count(name, size);
  return exchange_bytes(group, call, own, size);
}

template <class T> void combine(const std::vector<Bytes>& given, size_t first, size_t count, ncclRedOp_t operation, void* out) {
  for (size_t index = 0; index < count; index++) {
    T total = ((T*)given[0].data())[first + index];
    for (size_t rank = 1; rank < given.size(); rank++) {
      T value = ((T*)given[rank].data())[first + index];
      if (operation == ncclMin) total = std::min(total, value);
      else if (operation == ncclMax) total = std::max(total, value);
      else if (operation == ncclProd) total *= value;
      else total += value;
    }
    ((T*)out)[index] = operation == ncclAvg ? total / (T)given.size() : total;
  }
}

// Types of two bytes are the results of kernels, which mean nothing here. They get the values of rank 0.
ncclResult_t reduce(const std::vector<Bytes>& given, size_t first, size_t count, ncclDataType_t type, ncclRedOp_t operation, void* out) {
  check_buffer("a reduction", out, bytes_of(count, type));
  if (given[0].empty()) return ncclSuccess;
  switch (type) {
    case ncclFloat32: combine<float>(given, first, count, operation, out); break;
    case ncclFloat64: combine<double>(given, first, count, operation, out); break;
    case ncclInt32: combine<int32_t>(given, first, count, operation, out); break;
    case ncclInt64: combine<int64_t>(given, first, count, operation, out); break;
    case ncclUint8: combine<uint8_t>(given, first, count, operation, out); break;
    default: memcpy(out, given[0].data() + bytes_of(first, type), bytes_of(count, type));
  }
  return ncclSuccess;
}
}  // namespace

extern "C" {
long hollow_calls(const char* name) {
  std::lock_guard lock(counting);
  return counts[name];
}

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  uint64_t number;
  getrandom(&number, sizeof number, 0);
  *id = {};
  snprintf(id->internal, sizeof id->internal, "%lx", number);
  return ncclSuccess;
}
ncclResult_t ncclCommInitRankConfig(ncclComm_t* group, int size, ncclUniqueId id, int rank, ncclConfig_t*) {
  if (!hollow_reserve(COMMUNICATOR)) refuse("the card has no memory left for a communicator");
  *group = new ncclComm{id.internal, rank, size};
  return ncclSuccess;
}
// Every rank of the parent calls this. Those of one color form a group, in the order of their keys.
// A rank that runs alone cannot know the others' colors, and gets a group of its own.
ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* group, ncclConfig_t*) {
  long number = parent->calls;
  int own[] = {color, key};
  auto given = exchange_bytes(parent, "split", own, sizeof own);
  *group = nullptr;
  if (color == NCCL_SPLIT_NOCOLOR) return ncclSuccess;
  if (!hollow_reserve(COMMUNICATOR)) refuse("the card has no memory left for a communicator");
  *group = new ncclComm{parent->name + "." + std::to_string(number) + "." + std::to_string(color), 0, 0};
  for (int rank = 0; rank < parent->size; rank++) {
    const int* theirs = (const int*)given[rank].data();
    if (theirs[0] != color || (IS_ALONE && rank != parent->rank)) continue;
    (*group)->size++;
    if (std::pair(theirs[1], rank) < std::pair(key, parent->rank)) (*group)->rank++;
  }
  return ncclSuccess;
}
ncclResult_t ncclCommAbort(ncclComm_t) { return ncclSuccess; }
ncclResult_t ncclCommUserRank(const ncclComm_t group, int* rank) { return *rank = group->rank, ncclSuccess; }
ncclResult_t ncclCommCount(const ncclComm_t group, int* size) { return *size = group->size, ncclSuccess; }
ncclResult_t ncclCommGetAsyncError(ncclComm_t, ncclResult_t* error) { return *error = ncclSuccess; }

ncclResult_t ncclAllReduce(const void* in, void* out, size_t count, ncclDataType_t type, ncclRedOp_t operation, ncclComm_t group, cudaStream_t) {
  return reduce(exchange(group, "all_reduce", count, type, operation, in, bytes_of(count, type)), 0, count, type, operation, out);
}
ncclResult_t ncclReduce(const void* in, void* out, size_t count, ncclDataType_t type, ncclRedOp_t operation, int root, ncclComm_t group, cudaStream_t) {
  auto given = exchange(group, "reduce", count, type, root, in, bytes_of(count, type));
  return group->rank == root ? reduce(given, 0, count, type, operation, out) : ncclSuccess;
}
ncclResult_t ncclReduceScatter(const void* in, void* out, size_t count, ncclDataType_t type, ncclRedOp_t operation, ncclComm_t group, cudaStream_t) {
  auto given = exchange(group, "reduce_scatter", count, type, operation, in, bytes_of(count * group->size, type));
  return reduce(given, count * group->rank, count, type, operation, out);
}
ncclResult_t ncclAllGather(const void* in, void* out, size_t count, ncclDataType_t type, ncclComm_t group, cudaStream_t) {
  size_t size = bytes_of(count, type);
  check_buffer("all_gather", out, size * group->size);
  auto given = exchange(group, "all_gather", count, type, 0, in, size);
  for (int rank = 0; rank < group->size; rank++) memcpy((char*)out + rank * size, given[rank].data(), given[rank].size());
  return ncclSuccess;
}
ncclResult_t ncclBroadcast(const void* in, void* out, size_t count, ncclDataType_t type, int root, ncclComm_t group, cudaStream_t) {
  size_t size = bytes_of(count, type);
  check_buffer("broadcast", out, size);
  Bytes given = exchange(group, "broadcast", count, type, root, in, group->rank == root ? size : 0)[root];
  memcpy(out, given.data(), given.size());
  return ncclSuccess;
}
ncclResult_t ncclBcast(void* values, size_t count, ncclDataType_t type, int root, ncclComm_t group, cudaStream_t stream) {
  return ncclBroadcast(values, values, count, type, root, group, stream);
}

// A send never waits. torch's all-to-all sends to a rank before it receives from it, so it cannot hang here.
ncclResult_t ncclSend(const void* in, size_t count, ncclDataType_t type, int peer, ncclComm_t group, cudaStream_t) {
  {
    std::lock_guard lock(counting);
    counts["send"]++;
  }
  check_buffer("send", in, bytes_of(count, type));
  hollow_count("send", bytes_of(count, type));
  std::string path = file_of(group, group->sent[peer]++, group->rank) + "-to-" + std::to_string(peer);
  write_call(path, described("send", count, type, peer), in, bytes_of(count, type));
  return ncclSuccess;
}
ncclResult_t ncclRecv(void* out, size_t count, ncclDataType_t type, int peer, ncclComm_t group, cudaStream_t) {
  check_buffer("recv", out, bytes_of(count, type));
  if (IS_ALONE) return ncclSuccess;
  std::string path = file_of(group, group->received[peer]++, peer) + "-to-" + std::to_string(group->rank);
  Bytes given = read_call(path, described("send", count, type, group->rank), peer);
  memcpy(out, given.data(), given.size());
  unlink(path.c_str());
  return ncclSuccess;
}
ncclResult_t ncclAlltoAll(const void* in, void* out, size_t count, ncclDataType_t type, ncclComm_t group, cudaStream_t stream) {
  size_t size = bytes_of(count, type);
  for (int peer = 0; peer < group->size; peer++) ncclSend((const char*)in + peer * size, count, type, peer, group, stream);
  for (int peer = 0; peer < group->size; peer++) ncclRecv((char*)out + peer * size, count, type, peer, group, stream);
  return ncclSuccess;
}
}
