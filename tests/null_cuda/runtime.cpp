// CUDA's runtime, its driver and cuBLAS for one card on which no kernel runs.
//
// Device memory is address space that takes RAM only where null_values.py writes. This file has the
// functions whose answers matter; build.py lets all others report success.
#include <cuda.h>
#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <sys/mman.h>

#include <atomic>
#include <cstdlib>
#include <cstring>
#include <map>
#include <mutex>

namespace {

constexpr size_t kContextBytes = 500'000'000;  // What the manual reserves for the runtime.
constexpr int kDriverVersion = 99'000;         // No build of torch finds this one too old.
constexpr float kLaunchMs = 0.1;

const char* variable(const char* name, const char* usual) {
  const char* value = getenv(name);
  return value ? value : usual;
}

cudaDeviceProp describe_card() {
  cudaDeviceProp card{};
  strncpy(card.name, variable("NULL_CUDA_NAME", "RTX 3060"), sizeof card.name - 1);
  card.totalGlobalMem = atof(variable("NULL_CUDA_GIB", "12")) * (1 << 30);
  int capability = atoi(variable("NULL_CUDA_CAPABILITY", "86"));
  card.major = capability / 10;
  card.minor = capability % 10;
  // Kernels are chosen by the shared memory of a block.
  std::map<int, int> kib = {{70, 96}, {75, 64}, {80, 163}, {90, 227}, {100, 227}};
  card.sharedMemPerBlockOptin = 1024 * (kib.count(capability) ? kib[capability] : 99);
  card.sharedMemPerMultiprocessor = card.sharedMemPerBlockOptin;
  card.sharedMemPerBlock = 48 * 1024;
  card.warpSize = 32;
  card.multiProcessorCount = 28;
  card.maxThreadsPerBlock = card.maxThreadsDim[0] = card.maxThreadsDim[1] = 1024;
  card.maxThreadsDim[2] = 64;
  card.maxThreadsPerMultiProcessor = capability == 75 ? 1024 : 1536;
  card.maxBlocksPerMultiProcessor = 16;
  card.maxGridSize[0] = INT32_MAX;
  card.maxGridSize[1] = card.maxGridSize[2] = UINT16_MAX;
  card.regsPerBlock = card.regsPerMultiprocessor = 1 << 16;
  card.l2CacheSize = 3 << 20;
  card.memoryBusWidth = 192;
  card.unifiedAddressing = 1;
  return card;
}

const cudaDeviceProp& card() {
  static const cudaDeviceProp properties = describe_card();
  return properties;
}

// The runtime and the driver number their attributes alike.
int read_attribute(int attribute) {
  switch (attribute) {
    case cudaDevAttrMaxThreadsPerBlock: return card().maxThreadsPerBlock;
    case cudaDevAttrMaxBlockDimX ... cudaDevAttrMaxBlockDimZ:
      return card().maxThreadsDim[attribute - cudaDevAttrMaxBlockDimX];
    case cudaDevAttrMaxGridDimX ... cudaDevAttrMaxGridDimZ:
      return card().maxGridSize[attribute - cudaDevAttrMaxGridDimX];
    case cudaDevAttrMaxSharedMemoryPerBlock: return card().sharedMemPerBlock;
    case cudaDevAttrMaxSharedMemoryPerBlockOptin:
    case cudaDevAttrMaxSharedMemoryPerMultiprocessor: return card().sharedMemPerBlockOptin;
    case cudaDevAttrWarpSize: return card().warpSize;
    case cudaDevAttrMaxRegistersPerBlock:
    case cudaDevAttrMaxRegistersPerMultiprocessor: return card().regsPerBlock;
    case cudaDevAttrMultiProcessorCount: return card().multiProcessorCount;
    case cudaDevAttrMaxThreadsPerMultiProcessor: return card().maxThreadsPerMultiProcessor;
    case cudaDevAttrMaxBlocksPerMultiprocessor: return card().maxBlocksPerMultiProcessor;
    case cudaDevAttrL2CacheSize: return card().l2CacheSize;
    case cudaDevAttrComputeCapabilityMajor: return card().major;
    case cudaDevAttrComputeCapabilityMinor: return card().minor;
    case cudaDevAttrUnifiedAddressing:
    case CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED:
    case CU_DEVICE_ATTRIBUTE_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR_SUPPORTED: return 1;
    default: return 0;
  }
}

class AddressSpace {
 public:
  void* map(size_t size, cudaMemoryType type) {
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
    void* start = mmap(nullptr, size, PROT_READ | PROT_WRITE, flags, -1, 0);
    std::lock_guard guard(lock_);
    regions_[start] = {size, type};
    return start;
  }

  size_t unmap(void* start) {
    std::lock_guard guard(lock_);
    auto region = regions_.extract(start);
    if (!region) return 0;
    munmap(start, region.mapped().size);
    return region.mapped().size;
  }

  cudaMemoryType find_type(const void* address) {
    std::lock_guard guard(lock_);
    auto next = regions_.upper_bound(address);
    if (next == regions_.begin()) return cudaMemoryTypeUnregistered;
    auto [start, region] = *--next;
    return address < (const char*)start + region.size ? region.type : cudaMemoryTypeUnregistered;
  }

 private:
  struct Region {
    size_t size;
    cudaMemoryType type;
  };
  std::mutex lock_;
  std::map<const void*, Region> regions_;
};

// It is never destroyed, since libraries free memory while the process exits.
AddressSpace& addresses() {
  static auto* space = new AddressSpace;
  return *space;
}

struct Launch {
  dim3 grid, block;
  size_t shared;
};

std::atomic<size_t> used_bytes = kContextBytes;
std::atomic<long> launches = 0;
std::atomic<int> waits = 0;
std::atomic<bool> has_context = false;
thread_local Launch configured;
thread_local cudaError_t last_error = cudaSuccess;
void* opaque_handle[8];

bool take_memory(size_t size) {
  has_context = true;
  if ((used_bytes += size) <= card().totalGlobalMem) return true;
  used_bytes -= size;
  return false;
}

// Refuses the launches that a card would refuse.
cudaError_t launch(dim3 grid, dim3 block, size_t shared) {
  launches++;
  bool fits = grid.x && grid.y && grid.z && grid.y <= UINT16_MAX && grid.z <= UINT16_MAX;
  fits = fits && block.x * block.y * block.z <= 1024 && shared <= card().sharedMemPerBlockOptin;
  return fits ? cudaSuccess : last_error = cudaErrorInvalidConfiguration;
}

// Success is 0 in the error types of all these libraries.
struct Success {
  template <class Status> operator Status() const { return Status(0); }
};

template <class Place, class Value> Success answer(Place* place, Value value) {
  if (place) *place = (Place)value;
  return {};
}

int do_nothing() { return 0; }

}  // namespace

extern "C" {

bool null_cuda_has_context() { return has_context; }
int null_cuda_launches() { return launches; }
int null_cuda_waits() { return waits; }

// The card.

cudaError_t cudaGetDeviceCount(int* count) { return answer(count, 1); }
cudaError_t cudaGetDevice(int* index) { return answer(index, 0); }
cudaError_t cudaSetDevice(int) { has_context = true; return cudaSuccess; }
cudaError_t cudaDriverGetVersion(int* version) { return answer(version, kDriverVersion); }
cudaError_t cudaRuntimeGetVersion(int* version) { return answer(version, CUDART_VERSION); }
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* out, int) { return answer(out, card()); }
cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int) {
  return answer(value, read_attribute(attribute));
}
CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute attribute, CUdevice) {
  return answer(value, read_attribute(attribute));
}
CUresult cuDriverGetVersion(int* version) { return answer(version, kDriverVersion); }
CUresult cuDeviceGetCount(int* count) { return answer(count, 1); }
CUresult cuDeviceGet(CUdevice* device, int) { return answer(device, 0); }
CUresult cuCtxGetDevice(CUdevice* device) { return answer(device, 0); }
CUresult cuCtxGetCurrent(CUcontext* context) { return answer(context, opaque_handle); }
CUresult cuDevicePrimaryCtxGetState(CUdevice, unsigned* flags, int* is_active) {
  answer(flags, 0);
  return answer(is_active, has_context.load());
}
int nvmlDeviceGetCount_v2(unsigned* count) { return answer(count, 1); }
int nvmlDeviceGetComputeRunningProcesses(void*, unsigned* count) { return answer(count, 0); }

// Errors, and the lookup of the driver's functions.

cudaError_t cudaGetLastError() {
  cudaError_t error = last_error;
  last_error = cudaSuccess;
  return error;
}
const char* cudaGetErrorString(cudaError_t error) {
  return error == cudaErrorMemoryAllocation ? "out of memory" : "invalid configuration argument";
}
const char* cudaGetErrorName(cudaError_t error) { return cudaGetErrorString(error); }
CUresult cuGetErrorString(CUresult, const char** text) { return answer(text, "driver error"); }
CUresult cuGetExportTable(const void**, const CUuuid*) { return CUDA_ERROR_NOT_SUPPORTED; }
CUresult cuGetProcAddress(const char* name, void** function, int, cuuint64_t,
                          CUdriverProcAddressQueryResult*) {
  return answer(function, dlsym(RTLD_DEFAULT, name));
}
cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned,
                                             unsigned long long,
                                             cudaDriverEntryPointQueryResult* result) {
  void* symbol = dlsym(RTLD_DEFAULT, name);
  answer(result, cudaDriverEntryPointSuccess);
  return answer(function, symbol ? symbol : (void*)do_nothing);
}

// Memory. The driver's functions serve expandable segments, and a handle is its own size.

cudaError_t cudaMalloc(void** start, size_t size) {
  if (!take_memory(size)) return cudaErrorMemoryAllocation;
  return answer(start, addresses().map(size, cudaMemoryTypeDevice));
}
cudaError_t cudaFree(void* start) { used_bytes -= addresses().unmap(start); return cudaSuccess; }
cudaError_t cudaHostAlloc(void** start, size_t size, unsigned) {
  return answer(start, addresses().map(size, cudaMemoryTypeHost));
}
// The host reads zeros where null_values.py is switched off, and not what its buffer has held.
cudaError_t cudaMemcpyAsync(void* target, const void*, size_t size, cudaMemcpyKind kind,
                            cudaStream_t) {
  if (kind == cudaMemcpyDeviceToHost) memset(target, 0, size);
  return cudaSuccess;
}
cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  has_context = true;
  answer(total, card().totalGlobalMem);
  return answer(free, card().totalGlobalMem - used_bytes);
}
cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* out, const void* address) {
  return answer(out, cudaPointerAttributes{addresses().find_type(address)});
}
CUresult cuPointerGetAttribute(void* out, CUpointer_attribute, CUdeviceptr address) {
  if (addresses().find_type((void*)address) != cudaMemoryTypeDevice) return CUDA_ERROR_INVALID_VALUE;
  return answer((CUdeviceptr*)out, address);
}
CUresult cuMemGetAllocationGranularity(size_t* size, const CUmemAllocationProp*,
                                       CUmemAllocationGranularity_flags) {
  return answer(size, 2 << 20);
}
CUresult cuMemAddressReserve(CUdeviceptr* start, size_t size, size_t, CUdeviceptr,
                             unsigned long long) {
  return answer(start, addresses().map(size, cudaMemoryTypeDevice));
}
CUresult cuMemCreate(CUmemGenericAllocationHandle* handle, size_t size, const CUmemAllocationProp*,
                     unsigned long long) {
  if (!take_memory(size)) return CUDA_ERROR_OUT_OF_MEMORY;
  return answer(handle, size);
}
CUresult cuMemRelease(CUmemGenericAllocationHandle size) { used_bytes -= size; return CUDA_SUCCESS; }

// Streams and events. An event holds the number of launches before it.

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  answer(least, 0);
  return answer(greatest, -5);
}
cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int) {
  return answer(stream, new long);
}
cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) {
  return answer(status, cudaStreamCaptureStatusNone);
}
cudaError_t cudaStreamGetCaptureInfo(cudaStream_t, cudaStreamCaptureStatus* status,
                                     unsigned long long*, cudaGraph_t*, const cudaGraphNode_t**,
                                     const cudaGraphEdgeData**, size_t*) {
  return answer(status, cudaStreamCaptureStatusNone);
}
cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) { return answer(event, new long()); }
cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t) {
  return answer((long*)event, launches.load());
}
cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  return cudaEventRecord(event, stream);
}
cudaError_t cudaDeviceSynchronize() { waits++; return cudaSuccess; }
cudaError_t cudaStreamSynchronize(cudaStream_t) { waits++; return cudaSuccess; }
cudaError_t cudaEventSynchronize(cudaEvent_t) { waits++; return cudaSuccess; }
cudaError_t cudaEventElapsedTime(float* ms, cudaEvent_t start, cudaEvent_t end) {
  return answer(ms, kLaunchMs * (1 + *(long*)end - *(long*)start));
}

// Kernels of torch, of Triton and of cuBLAS.

void** __cudaRegisterFatBinary(void*) { return opaque_handle; }
int __cudaGetKernel(const void** kernel, const void* function) { return answer(kernel, function); }
int __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared, void*) {
  return answer(&configured, Launch{grid, block, shared});
}
int __cudaPopCallConfiguration(dim3* grid, dim3* block, size_t* shared, void** stream) {
  answer(grid, configured.grid);
  answer(block, configured.block);
  answer(shared, configured.shared);
  return answer(stream, nullptr);
}
int __cudaLaunchKernel(const void*, dim3 grid, dim3 block, void**, size_t shared, void*) {
  return launch(grid, block, shared);
}
cudaError_t cudaLaunchKernel(const void*, dim3 grid, dim3 block, void**, size_t shared, cudaStream_t) {
  return launch(grid, block, shared);
}
cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t* config, const void*, void**) {
  return launch(config->gridDim, config->blockDim, config->dynamicSmemBytes);
}
cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* out, const void*) {
  *out = {};
  out->maxThreadsPerBlock = card().maxThreadsPerBlock;
  out->maxDynamicSharedSizeBytes = card().sharedMemPerBlockOptin;
  out->numRegs = 32;
  // Cards of capability 8.9 run the code that torch has for 8.6.
  int capability = 10 * card().major + card().minor;
  out->ptxVersion = out->binaryVersion = capability == 89 ? 86 : capability;
  return cudaSuccess;
}
cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessor(int* blocks, const void*, int, size_t) {
  return answer(blocks, 2);
}
cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* blocks, const void*, int,
                                                                   size_t, unsigned) {
  return answer(blocks, 2);
}
CUresult cuModuleLoadData(CUmodule* module, const void*) { return answer(module, opaque_handle); }
CUresult cuModuleGetFunction(CUfunction* function, CUmodule, const char*) {
  return answer(function, opaque_handle);
}
CUresult cuFuncGetAttribute(int* value, CUfunction_attribute attribute, CUfunction) {
  bool asks_threads = attribute == CU_FUNC_ATTRIBUTE_MAX_THREADS_PER_BLOCK;
  return answer(value, asks_threads ? card().maxThreadsPerBlock : 0);
}
CUresult cuLaunchKernelEx(const CUlaunchConfig*, CUfunction, void**, void**) {
  launches++;
  return CUDA_SUCCESS;
}
int cublasCreate_v2(void** handle) { return answer(handle, new long); }
int cublasLtCreate(void** handle) { return answer(handle, new long); }
int cublasLtMatmulAlgoGetHeuristic(void*, void*, void*, void*, void*, void*, void*, int, void*,
                                   int* algorithms) {
  return answer(algorithms, 1);
}

}  // extern "C"
