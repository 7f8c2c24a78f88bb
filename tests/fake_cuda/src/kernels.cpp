// Computes what torch's CUDA kernels would: device memory is host memory, so each operator's CPU kernel runs on it.
//
// The work is done in the order of the current stream, and through pointers that own nothing. A missing event or a
// missing record_stream thus gives wrong numbers, as on a real device.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/ScalarOps.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/empty_like.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/zeros_like.h>
#include <c10/cuda/CUDAGuard.h>

#include <set>

#include "fake.h"

namespace {

using at::Tensor;
using c10::DispatchKey;
using torch::jit::Stack;
using Change = std::function<Tensor(const Tensor&)>;

// These launch no kernel of their own, so the real ones stay.
const std::set<std::string> kReal = {
    "aten::empty",         "aten::empty_strided", "aten::resize_",         "aten::set_",
    "aten::record_stream", "aten::is_set_to",     "aten::_fused_sdp_choice", "aten::_local_scalar_dense",
    "aten::_efficientzerotensor",
};

c10::IValue map(const c10::IValue& value, const Change& change) {
  if (value.isTensor()) return value.toTensor().defined() ? change(value.toTensor()) : value;
  if (!value.isList()) return value;
  c10::impl::GenericList list(value.toList().elementType());
  for (auto& one : value.toListRef()) list.push_back(map(one, change));
  return list;
}

Stack map(const Stack& values, const Change& change) {
  Stack changed;
  for (auto& value : values) changed.push_back(map(value, change));
  return changed;
}

std::vector<Tensor> tensors_of(const Stack& values) {
  std::vector<Tensor> found;
  map(values, [&](auto& tensor) { return found.emplace_back(tensor); });
  return found;
}

Tensor on_host(const Tensor& tensor) {
  if (!tensor.is_cuda()) {
    auto copy = tensor.clone();
    if (tensor.unsafeGetTensorImpl()->is_wrapped_number()) copy.unsafeGetTensorImpl()->set_wrapped_number(true);
    return copy;
  }
  if (!tensor.numel()) return at::empty(tensor.sizes(), tensor.dtype());
  auto alias = at::from_blob(const_cast<void*>(tensor.const_data_ptr()), tensor.sizes(), tensor.strides(), tensor.dtype());
  alias._set_conj(tensor.is_conj());
  alias._set_neg(tensor.is_neg());
  return alias;
}

Stack compute(const c10::OperatorHandle& op, Stack arguments) {
  // The CPU's kernel would round the factor to the tensors' dtype, which neither CUDA's nor mul_ does.
  if (op.schema().name() == "aten::_foreach_mul_" && op.schema().overload_name() == "Scalar") {
    for (auto& tensor : arguments[0].toTensorVector()) {
      auto factor = c10::scalar_to_tensor(arguments[1].toScalar());
      factor.unsafeGetTensorImpl()->set_wrapped_number(true);
      tensor.mul_(factor);
    }
    return {};
  }
  op.redispatchBoxed(c10::DispatchKeySet(DispatchKey::CPU), &arguments);
  return arguments;
}

void copy_all(const std::vector<Tensor>& targets, const std::vector<Tensor>& sources) {
  for (size_t i = 0; i < targets.size(); i++) targets[i].copy_(sources[i]);
}

// Whether a _foreach operator takes its batched kernel (can_use_fast_route in ATen's ForeachUtils.h).
bool is_batched(const std::vector<std::vector<Tensor>>& lists, bool converts) {
  for (auto& list : lists)
    for (size_t i = 0; i < list.size(); i++) {
      auto &one = list[i], &partner = lists[0][i];
      if (one.dtype() != (converts ? list : lists[0])[0].dtype()) return false;
      if (!one.is_non_overlapping_and_dense() || one.sizes() != partner.sizes()) return false;
      for (int64_t dim = 0; dim < one.dim(); dim++)
        if (one.size(dim) != 1 && one.stride(dim) != partner.stride(dim)) return false;
    }
  return true;
}

// The number of kernels that torch launches for a call. The limits are those of MultiTensorApply.cuh and Shape.cu.
size_t kernels_of(const std::string& name, const Stack& given) {
  std::vector<std::vector<Tensor>> lists;
  for (auto& value : given)
    if (value.isTensorList()) lists.push_back(value.toTensorVector());
  if (lists.empty() || lists[0].empty()) return 1;
  auto& first = lists[0];
  if (name == "aten::cat") {
    bool is_mixed = std::any_of(first.begin(), first.end(), [&](auto& one) { return one.dtype() != first[0].dtype(); });
    return is_mixed ? first.size() : (first.size() + 127) / 128;
  }
  if (!name.starts_with("aten::_foreach")) return 1;
  bool are_as_long = std::all_of(lists.begin(), lists.end(), [&](auto& list) { return list.size() == first.size(); });
  if (!are_as_long || !is_batched(lists, name == "aten::_foreach_copy_")) return first.size();
  constexpr size_t kTensors[] = {110, 64, 48, 36, 30}, kChunks = 320, kChunk = 65536;
  size_t chunks = 0, most = kTensors[std::min<size_t>(lists.size(), 5) - 1];
  for (auto& one : first) chunks += (one.numel() + kChunk - 1) / kChunk;
  return std::max((first.size() + most - 1) / most, (chunks + kChunks - 1) / kChunks);
}

// One call of an operator.
class Call {
 public:
  Call(const c10::OperatorHandle& op, Stack given) : op_(op), given_(std::move(given)) {
    for (auto& tensor : tensors_of(given_))
      if (tensor.is_cuda()) device_ = tensor.device();
    check_devices();
    host_ = map(given_, on_host);
    for (auto& value : host_)
      if (value.isDevice()) device_ = std::exchange(value, c10::Device(c10::kCPU)).toDevice();
    if (auto place = op.schema().argumentIndexWithName("generator")) {
      // The numbers follow from the device's generator, whose seed and offset DTensor sets.
      auto source = host_[*place].isNone() ? at::globalContext().defaultGenerator(device_) : host_[*place].toGenerator();
      host_[*place] = at::detail::createCPUGenerator(source.current_seed() * 1000003 + source.get_offset());
      source.set_offset(source.get_offset() + 4);
    }
  }

  Stack run() {
    c10::cuda::CUDAGuard guard(device_);
    C10_CUDA_CHECK(cudaGetLastError());
    cudaStream_t stream = c10::cuda::getCurrentCUDAStream();
    bool reads_back = op_.hasTag(at::Tag::data_dependent_output) || (op_.hasTag(at::Tag::dynamic_output_shape) && !is_gather());
    if (reads_back) C10_CUDA_CHECK(cudaStreamSynchronize(stream));
    for (size_t kernels = kernels_of(op_.schema().name(), given_); kernels > 1; kernels--)
      if (!fake::run_if_idle(stream, [] {})) fake::launch(stream, [] {});
    auto now = [&] {
      auto [targets, sources] = place(host_, compute(op_, host_));
      copy_all(targets, sources);
    };
    if (fake::run_if_idle(stream, now)) return results_;
    // A run on zeros would use up random numbers.
    if (reads_back || op_.hasTag(at::Tag::nondeterministic_seeded) || !launch(stream)) {
      fake::drain(stream);
      now();
    }
    return results_;
  }

 private:
  bool is_gather() const {
    auto all = tensors_of(given_);
    return op_.schema().name() == "aten::index" && std::none_of(all.begin(), all.end(), [](auto& one) { return one.dtype() == at::kBool; });
  }

  void check_devices() const {
    if (op_.schema().name().find("index") != std::string::npos || op_.schema().name() == "aten::copy_") return;
    for (auto& tensor : tensors_of(given_))
      TORCH_CHECK(tensor.device() == device_ || (tensor.is_cpu() && !tensor.dim()), "Expected all tensors to be on the same device, but ",
                  op_.schema().name(), " found ", tensor.device(), " and ", device_);
  }

  // A run on zeros tells the shapes of the results. False if the operator does not take zeros.
  bool launch(cudaStream_t stream) {
    Stack zeros = map(host_, [](auto& one) { return one.unsafeGetTensorImpl()->is_wrapped_number() ? one : at::zeros_like(one); });
    Stack shapes;
    try {
      shapes = compute(op_, zeros);
    } catch (const std::exception&) {
      return false;
    }
    auto targets = place(zeros, shapes).first;
    fake::launch(stream, [op = op_, host = host_, targets, copied = copied_] {
      at::AutoDispatchBelowADInplaceOrView below;
      Stack results = compute(op, host), sources;
      for (size_t index : copied) sources.push_back(results[index]);
      copy_all(targets, tensors_of(sources));
    });
    return true;
  }

  // Gives the results their memory on the device. Returns what has to be copied there, and from where.
  std::pair<std::vector<Tensor>, std::vector<Tensor>> place(const Stack& arguments, const Stack& computed) {
    Stack targets, sources;
    for (size_t index = 0; index < computed.size(); index++) {
      auto& result = computed[index];
      auto same = std::find_if(arguments.begin(), arguments.end(), [&](auto& one) { return one.isTensor() && one.is(result); });
      if (op_.schema().returns()[index].alias_info() && same != arguments.end()) {
        auto& out = results_.emplace_back(given_[same - arguments.begin()]).toTensor();
        bool had_memory = out.numel();
        if (out.sizes() != result.toTensor().sizes()) out.resize_(result.toTensor().sizes());
        if (had_memory) continue;
      } else {
        results_.push_back(map(result, [&](auto& one) { return at::empty_like(one, one.options().device(device_)); }));
      }
      copied_.push_back(index);
      targets.push_back(map(results_.back(), on_host));
      sources.push_back(result);
    }
    return {tensors_of(targets), tensors_of(sources)};
  }

  const c10::OperatorHandle& op_;
  c10::Device device_{c10::kCUDA};
  Stack given_, host_, results_;
  std::vector<size_t> copied_;
};

void kernel(const c10::OperatorHandle& op, Stack* stack) {
  at::AutoDispatchBelowADInplaceOrView below;
  Stack given = torch::jit::pop(*stack, op.schema().arguments().size());
  auto all = tensors_of(given);
  if (op.schema().name().starts_with("aten::_foreach") && op.schema().name().ends_with("_"))  // Their CUDA kernels do this.
    for (auto& written : tensors_of({given[0]})) written.unsafeGetTensorImpl()->bump_version();
  bool copies = op.schema().name() == "aten::copy_" || op.schema().name() == "aten::_foreach_copy_";
  // A copy between host and device is torch's own: the kernel under the CPU's key serves all devices.
  bool crosses = copies && std::any_of(all.begin(), all.end(), [](auto& one) { return !one.is_cuda(); });
  for (auto& result : crosses ? compute(op, given) : Call(op, given).run()) stack->push_back(result);
}

bool needs_kernel(const c10::OperatorHandle& op) {
  auto& name = op.operator_name().name;
  if (!op.hasSchema() || !(name.starts_with("aten::") || name.starts_with("fsdp::")) || kReal.count(name)) return false;
  for (auto& result : op.schema().returns())
    if (result.alias_info() && !result.alias_info()->isWrite()) return false;  // It is a view.
  // copy_ serves all devices under one key, and chooses the device's kernel itself.
  return op.hasKernelForDispatchKey(DispatchKey::CUDA) || name == "aten::copy_";
}

struct Silence : c10::WarningHandler {
  void process(const c10::Warning&) override {}
};

}  // namespace

extern "C" void fake_install_kernels() {
  Silence silence;
  c10::WarningUtils::WarningHandlerGuard overriding(&silence);
  auto& dispatcher = c10::Dispatcher::singleton();
  for (auto& name : dispatcher.getAllOpNames())
    if (needs_kernel(*dispatcher.findOp(name)))
      new auto(dispatcher.registerImpl(name, DispatchKey::CUDA, c10::KernelFunction::makeFromBoxedFunction<&kernel>(), {}, nullptr, "the rig"));
}
