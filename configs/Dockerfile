# An image for the pods of a run (docs/clusters/kubernetes.md). Build it at the top of a git checkout, whose sources it
# copies:
#   docker build -f configs/Dockerfile -t my-image .
# To start from NVIDIA's PyTorch image:
#   docker build -f configs/Dockerfile -t my-image --build-arg BASE=nvcr.io/nvidia/pytorch:TAG --build-arg GPU=cuda .
# For AMD, start from an image that has a ROCm build of torch (see EXTRA below), such as a tag of rocm/pytorch:
#   docker build -f configs/Dockerfile -t my-image --build-arg BASE=rocm/pytorch:TAG --build-arg GPU=rocm .
# The base's torch is never replaced. Only a base without torch gets TORCH, whose default is PyPI's CUDA build.
# The base needs Python 3.12, 3.13 or 3.14.
ARG BASE=python:3.14-slim
FROM ${BASE}
ARG TORCH=torch==2.16.0
# "rocm" or "cuda" fails the build if torch is not built for it.
ARG GPU=
# torch.compile needs a compiler, RDMA needs libibverbs, and monarch_kubernetes.yaml needs procps.
RUN apt-get update && apt-get install -y --no-install-recommends g++ libibverbs1 ibverbs-providers procps \
    && rm -rf /var/lib/apt/lists/*
RUN python -m pip show --quiet torch || python -m pip install --no-cache-dir ${TORCH}
RUN case "${GPU}" in rocm) field=hip;; cuda) field=cuda;; "") exit 0;; *) echo "GPU must be rocm or cuda"; exit 1;; esac \
    && python -c "import sys, torch; sys.exit(0 if torch.version.$field else 'torch is not built for ${GPU}: change BASE')"
WORKDIR /workspace
COPY pyproject.toml setup.py README.md LICENSE ./
COPY lighthouse lighthouse
COPY torchft_plus torchft_plus
COPY configs configs
COPY docs docs
# For torch 2.10 to 2.12, use titan02, and for 2.13 or 2.14, titan03. titan05 needs torch 2.16.
ARG EXTRA=titan04
# Without these constraints, pip would silently replace a torch that is too old by PyPI's CUDA build.
RUN python -m pip list --format=freeze | grep -iE '^(torch|torchvision|torchaudio|[a-z_-]*triton[a-z_-]*)==' > constraints.txt \
    && python -m pip install --no-cache-dir --constraint constraints.txt ".[${EXTRA}]"
