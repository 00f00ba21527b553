base_model: inputs/llama
sequence_len: 256
datasets: [{path: train.jsonl, ds_type: json, type: alpaca}]
output_dir: out
dataset_num_proc: 1  # each process would compile the packing again

# These need a real GPU.
attn_implementation: sdpa
sdpa_varlen: false
lora_mlp_kernel: false
lora_qkv_kernel: false
lora_o_kernel: false

# As in the example.
adapter: lora
lora_r: 16
lora_alpha: 32
lora_dropout: 0.05
lora_target_modules: [gate_proj, down_proj, up_proj, q_proj, v_proj, k_proj, o_proj]
sample_packing: true
eval_sample_packing: true
val_set_size: 0.1
micro_batch_size: 2
gradient_accumulation_steps: 2
num_epochs: 1
optimizer: adamw_8bit
learning_rate: 0.0002
lr_scheduler: cosine
warmup_ratio: 0.1
weight_decay: 0.0
bf16: auto
gradient_checkpointing: true
logging_steps: 1
evals_per_epoch: 4
saves_per_epoch: 1
