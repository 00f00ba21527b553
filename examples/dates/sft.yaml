# Teaches distilgpt2 to rewrite dates: "3 March 1987 is" -> " 1987-03-03".
# This is an ordinary config for `trl sft`. Nothing in it is for Atoll.
model_name_or_path: distilbert/distilgpt2
dataset_name: examples/dates/data  # random dates: 512 to train on, and 48 others to test with
output_dir: dates-checkpoints

use_peft: true
lora_target_modules: [c_attn, c_fc, c_proj]
learning_rate: 1.0e-3
per_device_train_batch_size: 4
max_steps: 200

eval_strategy: steps
eval_steps: 25
logging_steps: 10
report_to: none

# So that it is quick on a CPU.
bf16: false
gradient_checkpointing: false
