# A syncer, or any other `atoll` command, in a container. `reef` is the folder that `atoll init reef` made:
#
#   docker build -t atoll .
#   docker run --user "$(id -u):$(id -g)" -p 7420:7420 -v "$PWD/reef:/reef" atoll syncer /reef
#
# For a learner with GPUs, add: --build-arg BASE=pytorch/pytorch --build-arg TORCH=torch
#
# Built and run with buildah, on a Debian 12 base with Python 3.11 and a local CPU wheel of torch.
# Docker itself, the default BASE and TORCH, and the GPU variant are untested.
ARG BASE=python:3.15-slim
FROM $BASE
ARG TORCH="torch --index-url https://download.pytorch.org/whl/cpu"
RUN pip install --no-cache-dir --no-deps $TORCH
COPY . /src
RUN pip install --no-cache-dir "/src[bucket]" && rm -rf /src
RUN useradd --create-home atoll
USER atoll
ENTRYPOINT ["atoll"]
