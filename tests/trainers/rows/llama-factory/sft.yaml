model_name_or_path: inputs/llama
dataset_dir: .
dataset: functions
template: default
num_train_epochs: 1
output_dir: out

# As in the example.
stage: sft
do_train: true
finetuning_type: lora
lora_rank: 8
lora_target: all
per_device_train_batch_size: 1
gradient_accumulation_steps: 8
dataloader_num_workers: 4
lr_scheduler_type: cosine
warmup_ratio: 0.1
bf16: true
logging_steps: 10
save_steps: 500
plot_loss: true
overwrite_output_dir: true
report_to: none
