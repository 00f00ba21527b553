"""LLaMA-Factory imports this, but only uses it for audio. The real one needs CUDA."""
