#!/bin/sh
# Prints the numbers or UUIDs of the GPUs that this user may use, for `Gpus.listed_in`.
# The output begins with the word "hip" if HIP_VISIBLE_DEVICES has chosen them.

only_numbers() {
    grep -x '[0-9][0-9]*'
}

list_amd_gpus() {
    if [ -n "${ROCR_VISIBLE_DEVICES+set}" ]; then
        # ROCm renumbers the visible GPUs from 0.
        echo "$ROCR_VISIBLE_DEVICES" | tr , '\n' | awk 'NF { print NR - 1 }'
    else
        PATH=$PATH:/opt/rocm/bin
        amd-smi list --csv | cut -d, -f1 | only_numbers ||
            rocm-smi --showid --csv | sed -n 's/^card\([0-9][0-9]*\),.*/\1/p'
    fi
}

list_gpus() {
    if [ -n "${HIP_VISIBLE_DEVICES+set}" ]; then
        echo "hip $HIP_VISIBLE_DEVICES"
    elif [ -n "${CUDA_VISIBLE_DEVICES+set}" ]; then
        echo "$CUDA_VISIBLE_DEVICES"
    else
        nvidia-smi --query-gpu=index --format=csv,noheader | only_numbers || list_amd_gpus
    fi
}

# A machine without these tools has no GPUs, which is not an error.
list_gpus 2>/dev/null || true
