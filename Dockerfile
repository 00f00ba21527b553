# A syncer, or any other `atoll` command, in a container. `reef` is the folder that `atoll init reef` made:
#
#   docker build -t atoll .
#   docker run --user "$(id -u):$(id -g)" -p 7420:7420 -v "$PWD/reef:/reef" atoll syncer /reef
#
# For a learner with GPUs, start from pytorch/pytorch and install Atoll there.
# Untested: this file has never been built.
FROM python:3.12-slim
COPY . /src
RUN pip install --no-cache-dir torch --index-url https://download.pytorch.org/whl/cpu \
    && pip install --no-cache-dir "/src[bucket]" \
    && rm -rf /src
RUN useradd --create-home atoll
USER atoll
ENTRYPOINT ["atoll"]
